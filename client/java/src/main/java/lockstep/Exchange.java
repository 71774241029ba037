package lockstep;

import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodySubscribers;
import java.time.Duration;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Flow;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/**
 * One HTTP request and its replies: a single JSON body, or a stream of server-sent events.
 *
 * <p>Replies bypass the future of {@code sendAsync}, because that completes on the common pool.
 */
final class Exchange implements Flow.Subscriber<String>, AutoCloseable {
    /** The text of a reply, or else a failure. */
    private record Event(String text, Throwable failure) {}

    private final Deadline sent = Deadline.now();
    private final BlockingQueue<Event> events = new LinkedBlockingQueue<>();
    private final StringBuilder body = new StringBuilder();
    private final CompletableFuture<Flow.Subscription> subscription = new CompletableFuture<>();
    private final CompletableFuture<?> response;
    private volatile int status;
    private volatile boolean isStream;
    private volatile boolean isComplete;

    Exchange(HttpClient http, Proxy proxy, HttpRequest request) {
        response = http.sendAsync(request, head -> {
            proxy.lastHeard = Deadline.now();
            status = head.statusCode();
            isStream = head.headers().firstValue("content-type").orElse("").startsWith("text/event-stream");
            return BodySubscribers.fromLineSubscriber(this);
        });
        response.exceptionally(failure -> {
            onError(failure instanceof CompletionException ? failure.getCause() : failure);
            return null;
        });
    }

    /** Returns the next reply, or null after the timeout. */
    Reply poll(Duration timeout) throws IOException, InterruptedException {
        Event event = events.poll(timeout.toNanos(), TimeUnit.NANOSECONDS);
        if (event == null) {
            return null;
        }
        if (event.failure() != null) {
            throw event.failure() instanceof IOException failure ? failure : new IOException(event.failure());
        }
        subscription.join().request(1);
        try {
            if (JsonParser.parseString(event.text()) instanceof JsonObject json) {
                // An error event carries its own status.
                return new Reply(isStream && json.has("status") ? json.get("status").getAsInt() : status, json, sent);
            }
        } catch (JsonParseException notJson) {
            // A load balancer's error page is judged by its status.
        }
        if (status == 200 || status == 423) {
            throw new IOException("the response is not a JSON object");
        }
        return new Reply(status, new JsonObject(), sent);
    }

    @Override
    public void onSubscribe(Flow.Subscription lines) {
        subscription.complete(lines);
        lines.request(1);
    }

    @Override
    public void onNext(String line) {
        if (!isStream) {
            body.append(line);
        } else if (line.startsWith("data:")) {
            // The next line is requested when this one is taken, so a slow reader does not fill the heap.
            events.add(new Event(line.substring("data:".length()), null));
            return;
        }
        subscription.join().request(1);
    }

    @Override
    public void onError(Throwable failure) {
        events.add(new Event(null, failure));
    }

    @Override
    public void onComplete() {
        isComplete = true;
        events.add(isStream ? new Event(null, new IOException("the stream ended")) : new Event(body.toString(), null));
    }

    /** Closes the connection, unless the response is complete and the connection can be reused. */
    @Override
    public void close() {
        if (!isComplete) {
            response.cancel(true);
            subscription.thenAccept(Flow.Subscription::cancel);
        }
    }
}
