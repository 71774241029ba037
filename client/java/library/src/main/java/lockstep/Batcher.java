package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.io.IOException;
import java.net.SocketTimeoutException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.StringJoiner;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.Condition;
import java.util.function.Supplier;

/**
 * Lets the first attempts of one session's acquires, or of its releases, share requests.
 *
 * <p>A background thread sends each batch, because an interrupt of a caller would close the connection of all the
 * others. If that thread cannot start, the calls are sent alone.
 */
final class Batcher {
    /** The proxy's limits. */
    private static final int CALLS_MAX = 64;
    private static final int BYTES_MAX = 16 << 10;
    /** Up to this many concurrent calls are faster in parallel requests than in batches that take turns. */
    private static final int FEW_CALLS = 8;
    private static final int FEW_CALLS_REQUESTS_MAX = 4;
    /** How long a batch waits for earlier requests, which may be stalled. */
    private static final Duration DELAY_MAX = Duration.ofMillis(2);

    /** What a batch means for one of its calls. */
    sealed interface Result {}

    /** The call's own reply or error. */
    record Answered(int proxyIndex, Connection connection, Reply reply) implements Result {}

    /** The batch got no response. */
    record Failed(int proxyIndex, IOException error) implements Result {}

    /** The call must be sent alone, which does not count as a retry. */
    record Returned(boolean mayHaveExecuted, long delayMs) implements Result {}

    private enum State { WAITING, ALONE, UNSENT, SENT, LEFT }

    /** A first attempt. Its call must {@link #leave} exactly once. */
    final class Ticket {
        /** Null for a release. */
        private final Window.Place place;
        private final Supplier<String> body;
        private final CompletableFuture<Result> result = new CompletableFuture<>();
        /** Written under the mutex. */
        private volatile State state = State.WAITING;
        /** Its key among the unsent calls. Guarded by the mutex. */
        private long order;

        private Ticket(Window.Place place, Supplier<String> body) {
            this.place = place;
            this.body = body;
        }

        /** Whether the call must send this attempt itself. */
        boolean isAlone() {
            return state == State.ALONE;
        }

        /** Returns null at the deadline, or once the attempt {@link #isAlone}. */
        Result await(Supplier<Deadline> until) throws InterruptedException {
            return Parking.await(result, until) ? result.join() : null;
        }

        /** Returns whether the attempt was sent in a batch. The batcher no longer reads its body afterwards. */
        boolean leave() {
            calls.decrementAndGet();
            return state == State.SENT || mutex.get(() -> {
                if (state == State.ALONE) {
                    onRequestEnd();
                } else if (state == State.UNSENT) {
                    unsent.remove(order);
                } else if (state == State.WAITING) {
                    state = State.LEFT;
                }
                return state == State.SENT;
            });
        }
    }

    private final Transport transport;
    private final Method method;
    /** The open tickets of both batchers of the session, because callers alternate between them. */
    private final AtomicInteger calls;

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private final Condition due = mutex.newCondition();
    /** In the order of their request ids, which acquires only get when they are encoded. */
    private final TreeMap<Long, Ticket> unsent = new TreeMap<>();
    /** Whether a thread is about to take the unsent calls. */
    private boolean isCollecting;
    /** The unanswered batches and single first attempts. A long poll counts only until it is sent. */
    private int requests;
    private long admissions;

    Batcher(Transport transport, Method method, AtomicInteger calls) {
        this.transport = transport;
        this.method = method;
        this.calls = calls;
    }

    /** Starts the first attempt of a release. Another thread may encode its body, when its batch is sent. */
    Ticket join(long id, Supplier<String> body) {
        var ticket = new Ticket(null, body);
        calls.incrementAndGet();
        mutex.run(() -> admit(ticket, id));
        return ticket;
    }

    /** The same for an acquire, once it has its place. Its caller sleeps on until the result, if it joins a batch. */
    Ticket join(Window.Place place, Supplier<String> body) {
        var ticket = new Ticket(place, body);
        calls.incrementAndGet();
        place.admitted.thenRun(() -> mutex.run(() -> admit(ticket, admissions++)));
        return ticket;
    }

    private void admit(Ticket ticket, long order) {
        if (ticket.state == State.LEFT) {
            return;
        }
        if (!isCollecting && !isBusy() || !transport.batchPause.allows(method)) {
            sendAlone(ticket);
            return;
        }
        ticket.state = State.UNSENT;
        ticket.order = order;
        unsent.put(order, ticket);
        if (!isCollecting) {
            startCollecting();
        } else if (unsent.size() == CALLS_MAX) {
            due.signal();
        }
    }

    /** Whether new calls wait for the unanswered requests, so that they can share the next one. */
    private boolean isBusy() {
        return requests >= (calls.get() > FEW_CALLS ? 1 : FEW_CALLS_REQUESTS_MAX);
    }

    private void sendAlone(Ticket ticket) {
        requests++;
        ticket.state = State.ALONE;
        ticket.result.complete(null);
    }

    private void onRequestEnd() {
        requests--;
        if (!isBusy()) {
            due.signal();
        }
    }

    /** Starts a thread for the unsent calls, if there are any. */
    private void startCollecting() {
        isCollecting = !unsent.isEmpty();
        if (isCollecting && !Background.POOL.tryStart(this::run)) {
            transport.batchPause.onFailure();
            sendUnsentAlone();
        }
    }

    private void sendUnsentAlone() {
        unsent.values().forEach(this::sendAlone);
        unsent.clear();
        isCollecting = false;
    }

    /** Collects and sends one batch. */
    private void run() {
        if (!Background.uninterruptibly(this::collect)) {
            return;
        }
        int proxyIndex = transport.preferred;
        Proxy proxy = transport.proxies.get(proxyIndex);
        String token;
        Exchange exchange;
        try {
            token = transport.token();
            exchange = new Exchange(proxy.pool, connect(proxy.pool));
        } catch (IOException error) {
            mutex.run(() -> {
                unsent.values().forEach(ticket -> ticket.result.complete(new Failed(proxyIndex, error)));
                unsent.clear();
                isCollecting = false;
            });
            return;
        } catch (InterruptedException | RuntimeException | Error failure) {
            // The application's source of tokens can throw anything. Each caller then gets that failure itself.
            mutex.run(this::sendUnsentAlone);
            return;
        }
        var body = new StringJoiner(",", "{\"calls\":[", "]}");
        List<Ticket> tickets = mutex.get(() -> take(body));
        if (tickets.isEmpty()) {
            proxy.pool.put(exchange.connection);
            return;
        }
        List<Result> results = List.of();
        try {
            byte[] request = proxy.post(method.path + "-batch", token, body.toString());
            results = send(proxyIndex, exchange, request, tickets.size());
            leaveWindow(tickets, results);
        } finally {
            mutex.run(this::onRequestEnd);
            for (int i = 0; i < tickets.size(); i++) {
                tickets.get(i).result.complete(results.isEmpty() ? new Returned(true, 0) : results.get(i));
            }
        }
    }

    /** Frees the places before the callers wake up, so that the next batch is full and starts at once. */
    private void leaveWindow(List<Ticket> tickets, List<Result> results) {
        for (int i = 0; i < tickets.size(); i++) {
            Window.Place place = tickets.get(i).place;
            if (place != null && results.get(i) instanceof Answered answered && method.isAnsweredBy(answered.reply())) {
                place.onAnswer();
            }
        }
    }

    /** Lets more calls join, and returns whether there are several. Otherwise it ends the collection. */
    private boolean collect() throws InterruptedException {
        Deadline limit = Deadline.after(DELAY_MAX);
        mutex.lock();
        try {
            while (isBusy() && unsent.size() < CALLS_MAX && !limit.hasPassed()) {
                due.awaitNanos(limit.remaining().toNanos());
            }
            if (unsent.size() > 1) {
                return true;
            }
            sendUnsentAlone();
            return false;
        } finally {
            mutex.unlock();
        }
    }

    private Connection connect(Pool pool) throws IOException, InterruptedException {
        Deadline started = Deadline.now();
        Supplier<Deadline> until = () -> started.max(pool.lastProgress()).plus(transport.attemptTimeout);
        Connection connection = pool.take(method.priority, "", until);
        if (connection == null) {
            throw new IOException("no connection yet");
        }
        return connection;
    }

    /** Encodes as many calls as fit, and starts another batch for the rest. Returns none instead of a single one. */
    private List<Ticket> take(StringJoiner body) {
        List<Ticket> tickets = new ArrayList<>();
        int bytes = body.length();
        for (Ticket ticket : unsent.values()) {
            String call = ticket.body.get();
            bytes += call.getBytes(UTF_8).length + ",".length();
            if (tickets.size() == CALLS_MAX || bytes > BYTES_MAX && !tickets.isEmpty()) {
                break;
            }
            body.add(call);
            tickets.add(ticket);
        }
        tickets.forEach(ticket -> unsent.remove(ticket.order));
        if (tickets.size() > 1) {
            requests++;
            tickets.forEach(ticket -> ticket.state = State.SENT);
        } else {
            tickets.forEach(this::sendAlone);
            tickets.clear();
        }
        startCollecting();
        return tickets;
    }

    /** Returns a result for each call, and ends the exchange. */
    private List<Result> send(int proxyIndex, Exchange exchange, byte[] request, int count) {
        Proxy proxy = transport.proxies.get(proxyIndex);
        Reply response;
        try {
            exchange.send(request);
            response = exchange.poll(Deadline.after(transport.attemptTimeout), transport.attemptTimeout);
        } catch (IOException error) {
            proxy.recovery.onBroken(exchange);
            return fail(count, new Failed(proxyIndex, error));
        }
        if (response == null) {
            proxy.recovery.onSilence(exchange);
            return fail(count, new Failed(proxyIndex, new SocketTimeoutException("no response")));
        }
        proxy.onReply();
        if (response.hasReason(Reason.WRONG_CLUSTER)) {
            proxy.recovery.onWrongCluster(exchange);
            return Collections.nCopies(count, new Answered(proxyIndex, exchange.connection, response));
        }
        List<Reply> replies = split(response);
        if (replies.stream().anyMatch(reply -> reply.isProxyError() && reply.suggestsAnotherProxy())) {
            proxy.recovery.onUnavailable(exchange);
        } else {
            exchange.close();
        }
        if (replies.size() != count) {
            return fail(count, new Returned(response.mayHaveExecuted(), response.retryAfterMs()));
        }
        transport.batchPause.onSuccess();
        return replies.stream().map(reply -> toResult(proxyIndex, exchange.connection, reply)).toList();
    }

    private List<Result> fail(int count, Result result) {
        transport.batchPause.onFailure();
        return Collections.nCopies(count, result);
    }

    /** Returns each call's reply or error, or nothing if the response is not a batch's. */
    private List<Reply> split(Reply response) {
        if (response.status() != 200 || response.body() == null
            || !(response.body().get("results") instanceof JsonArray results)) {
            return List.of();
        }
        List<Reply> replies = new ArrayList<>();
        for (JsonElement element : results) {
            JsonObject result = element instanceof JsonObject object ? object : new JsonObject();
            JsonElement content = result.get(result.has("error") ? "error" : "reply");
            JsonObject body = content instanceof JsonObject object ? object : null;
            Reply reply = new Reply(200, response.raw(), body, response.sent()).withOwnStatus();
            if (!method.isAnsweredBy(reply) && !reply.isProxyError()) {
                return List.of();
            }
            replies.add(reply);
        }
        return replies;
    }

    /** The proxy backs off and repeats a single call after these refusals, but returns them in a batch. */
    private static Result toResult(int proxyIndex, Connection connection, Reply reply) {
        if (reply.hasReason(Reason.OVERLOADED, Reason.MOVING)) {
            return new Returned(false, reply.retryAfterMs());
        }
        return new Answered(proxyIndex, connection, reply);
    }
}
