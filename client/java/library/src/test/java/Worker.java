import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.LongSupplier;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import lockstep.Assignment;
import lockstep.Batch;
import lockstep.Change;
import lockstep.Election;
import lockstep.Hold;
import lockstep.HoldSet;
import lockstep.Holder;
import lockstep.LeaderWatch;
import lockstep.Lease;
import lockstep.Listener;
import lockstep.LockBusyException;
import lockstep.LockInfo;
import lockstep.LockLostException;
import lockstep.LockRequest;
import lockstep.LockstepClient;
import lockstep.LockstepException;
import lockstep.Partition;
import lockstep.PartitionWatch;
import lockstep.PartitionWorker;
import lockstep.TokenInfo;
import lockstep.UnavailableException;
import lockstep.WallClock;
import lockstep.Watch;

/** The conformance suite's worker. Apart from the wall clock, it uses only the public API. */
public final class Worker {
    private interface Task {
        void run() throws InterruptedException, ExecutionException;
    }

    private static final class Totals implements Listener {
        private long grants;
        private long failures;
        private long releases;
        private long losses;
        private long retries;
        private Duration totalWaited = Duration.ZERO;
        private Duration totalHeld = Duration.ZERO;

        @Override
        public synchronized void onAcquire(String name, Duration waited, Exception error) {
            if (error == null) {
                grants++;
            } else {
                failures++;
            }
            totalWaited = totalWaited.plus(waited);
        }

        @Override
        public synchronized void onRelease(String name, Duration held) {
            releases++;
            totalHeld = totalHeld.plus(held);
        }

        @Override
        public synchronized void onLoss(String name, LockLostException error) {
            losses++;
        }

        @Override
        public synchronized void onRetry(String operation, LockstepException error) {
            retries++;
        }

        @Override
        public synchronized String toString() {
            return join(Stream.of(
                grants, failures, releases, losses, retries, totalWaited.toMillis(), totalHeld.toMillis()));
        }
    }

    /** What the commands {@code fence} and {@code release} do for an id. */
    private record Grant(LongSupplier fence, Runnable release) {}

    /** One run of a partition's work, which waits for the command {@code fail} or {@code exit}. */
    private record Run(Partition partition, BlockingQueue<String> commands) {}

    /** The state of a {@code partitions} or {@code lead} command. */
    private static final class Pool {
        final CompletableFuture<Runnable> leave = new CompletableFuture<>();
        final CompletableFuture<Void> unblocked = new CompletableFuture<>();
        final Map<Integer, Run> latestRuns = new ConcurrentHashMap<>();
    }

    private static final Totals TOTALS = new Totals();

    private final PrintStream out = new PrintStream(System.out, true, UTF_8);
    private final Map<String, Thread> acquires = new ConcurrentHashMap<>();
    private final Map<String, Hold> holds = new ConcurrentHashMap<>();
    private final Map<String, Grant> grants = new ConcurrentHashMap<>();
    private final Map<String, Pool> pools = new ConcurrentHashMap<>();
    private final Map<String, String> electionNames = new ConcurrentHashMap<>();
    private final LockstepClient client;
    private volatile boolean isExiting;

    private Worker(LockstepClient client) {
        this.client = client;
    }

    public static void main(String[] args) throws IOException {
        try (var client = settings().listener(TOTALS).build()) {
            Runtime.getRuntime().addShutdownHook(new Thread(client::close));
            var worker = new Worker(client);
            worker.emit("ready");
            var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                worker.execute(line.split(" "));
            }
            worker.isExiting = true;
            worker.pools.values().forEach(pool -> pool.unblocked.complete(null));
        }
    }

    private static LockstepClient.Builder settings() {
        return LockstepClient.builder().ttl(millis(System.getenv().getOrDefault("LOCKSTEP_TTL_MS", "10000")));
    }

    private void execute(String[] words) {
        String id = words[1];
        switch (words[0]) {
            case "acquire" -> {
                List<String> limits = List.of(words).subList(5, words.length);
                acquires.put(id, spawn(id, () -> granted(id, acquire(words[2], words[3], words[4], limits))));
            }
            case "campaign" -> {
                electionNames.put(id, words[2]);
                acquires.put(id, spawn(id, () -> granted(id, client.lock(words[2]).withValue(words[3]).acquire())));
            }
            case "leading" -> emit("leading " + id + (client.lock(electionNames.get(id)).isLeader() ? " yes" : " no"));
            case "try" -> spawn(id, () -> {
                var hold = client.lock(words[2]).tryAcquire();
                hold.ifPresent(Hold::close);
                emit((hold.isPresent() ? "free " : "busy ") + id);
            });
            case "discard" -> spawn(id, () -> {
                client.lock(words[2]).acquire(Duration.ZERO);
                System.gc();
                emit("discarded " + id);
            });
            case "churn" -> spawn(id, () -> churn(id, words[2], Integer.parseInt(words[3])));
            case "load" -> spawn(id, () -> load(id, words[2], Integer.parseInt(words[3]), millis(words[4])));
            case "close" -> spawn(id, () -> {
                client.close();
                emit("closed " + id);
            });
            case "cancel" -> spawn(id, () -> cancel(id));
            case "fence" -> emit("fence " + id + " " + (grants.containsKey(id) ? fence(grants.get(id).fence()) : "none"));
            case "renew" -> spawn(id, () -> {
                ((Lease) holds.get(id)).renew(millis(words[2]));
                emit("renewed " + id);
            });
            case "release" -> spawn(id, () -> grants.get(id).release().run());
            case "run" -> spawn(id, () -> run(id, words[2], List.of(words).subList(3, words.length)));
            case "acquire-all" ->
                acquires.put(id, spawn(id, () -> acquireAll(id, words[2], List.of(words).subList(3, words.length))));
            case "get" -> spawn(id, () -> {
                LockInfo lock = client.get(words[2]);
                String holders = join(lock.holders().stream().map(Worker::describe));
                emit(("lock " + id + " " + lock.holderCount() + " " + lock.waiterCount() + " " + holders).strip());
            });
            case "token" ->
                spawn(id, () -> emit("token " + id + " " + holds.get(id).token() + " " + holds.get(id).session()));
            case "check" -> spawn(id, () -> {
                TokenInfo token = client.check(words[2], Long.parseLong(words[3]), words.length > 4 ? words[4] : "");
                emit("checked " + id + (token.isCurrent() ? " current " : " stale ") + token.latestToken());
            });
            case "set-value" -> spawn(id, () -> {
                holds.get(id).setValue(words[2]);
                emit("value-set " + id);
            });
            case "watch" -> spawn(id, () -> follow(id, client.watch(words[2])));
            case "watch-prefix" -> spawn(id, () -> follow(id, client.watchPrefix(words[2])));
            case "escape" ->
                emit("escaped " + id + " " + LockstepClient.escapeSegment(words.length > 2 ? words[2] : ""));
            case "metrics" -> emit("metrics " + id + " " + TOTALS);
            case "step-clock" -> {
                WallClock.step(millis(words[2]));
                emit("stepped " + id);
            }
            case "observe" -> spawn(id, () -> observe(id, words[2]));
            case "partitions" -> {
                pools.put(id, new Pool());
                String workerId = words.length > 6 ? words[6] : "";
                spawn(id, () -> partitions(id, words[2], Integer.parseInt(words[3]), words[4], words[5], workerId));
            }
            case "lead" -> {
                electionNames.put(id, words[2]);
                pools.put(id, new Pool());
                spawn(id, () -> lead(id, words[2], words[3]));
            }
            case "leave" -> spawn(id, () -> pools.get(id).leave.join().run());
            case "partition-fence" -> {
                Run run = pools.get(id).latestRuns.get(Integer.valueOf(words[2]));
                String fence = run == null ? "none" : fence(run.partition()::fence);
                emit("partition-fence " + id + " " + words[2] + " " + fence);
            }
            case "fail", "exit" -> pools.get(id).latestRuns.get(Integer.valueOf(words[2])).commands().add(words[0]);
            case "unblock" -> pools.get(id).unblocked.complete(null);
            case "owners" -> spawn(id, () -> owners(id, words[2], words[3]));
            case "partition-of" -> spawn(id,
                () -> emit("partition " + id + " " + LockstepClient.partitionOf(words[2], Integer.parseInt(words[3]))));
            default -> emit("error " + id + " unknown command " + words[0]);
        }
    }

    private Hold acquire(String name, String mode, String wait, List<String> limits) throws InterruptedException {
        String[] parts = mode.split(":");
        LockRequest request = switch (parts[0]) {
            case "exclusive", "lease", "resumed-lease" -> client.lock(name);
            case "shared" -> client.sharedLock(name);
            case "semaphore" -> client.semaphore(name, Integer.parseInt(parts[1]));
            default -> throw new IllegalArgumentException("the mode must be exclusive, shared, semaphore or lease");
        };
        for (String limit : limits) {
            request = withLimit(request, limit);
        }
        if (!parts[0].endsWith("lease")) {
            return wait.equals("forever") ? request.acquire() : request.acquire(timeout(wait));
        }
        Duration ttl = millis(parts[1]);
        Lease lease = wait.equals("forever") ? request.acquireLease(ttl) : request.acquireLease(ttl, timeout(wait));
        return parts[0].equals("resumed-lease") ? client.resumeLease(name, lease.key(), ttl) : lease;
    }

    private static Duration timeout(String wait) {
        return wait.equals("try") ? Duration.ZERO : millis(wait);
    }

    private static LockRequest withLimit(LockRequest request, String limit) {
        String[] parts = limit.split(":");
        return switch (parts[0]) {
            case "lock-delay" -> request.withLockDelay(millis(parts[1]));
            case "max-hold" -> request.withMaxHold(millis(parts[1]));
            case "min-hold" -> request.withMinHold(millis(parts[1]));
            default -> throw new IllegalArgumentException("the limit must be lock-delay, max-hold or min-hold");
        };
    }

    private void granted(String id, Hold hold) {
        holds.put(id, hold);
        grants.put(id, new Grant(hold::fence, () -> {
            hold.close();
            emit("released " + id);
        }));
        emit("acquired " + id + " " + hold.fence());
        hold.lost().thenAccept(loss -> emit("lost " + id + " " + loss.getMessage()));
        hold.releaseRequested().thenRun(() -> emit("revoke-requested " + id));
    }

    private void run(String id, String name, List<String> limits) throws InterruptedException {
        try (Hold hold = acquire(name, "exclusive", "forever", limits)) {
            var finish = new Semaphore(0);
            holds.put(id, hold);
            grants.put(id, new Grant(hold::fence, finish::release));
            emit("acquired " + id + " " + hold.fence());
            finish.acquire();
        }
        emit("released " + id);
    }

    private void acquireAll(String id, String wait, List<String> words) throws InterruptedException {
        List<String> names = words.stream().takeWhile(word -> !word.startsWith("lock-delay:")).toList();
        var request = client.locks(names);
        if (names.size() < words.size()) {
            request = request.withLockDelay(millis(words.get(names.size()).split(":")[1]));
        }
        HoldSet set = wait.equals("forever") ? request.acquire() : request.acquire(timeout(wait));
        grants.put(id, new Grant(() -> set.fenceOf(names.get(0)), () -> {
            set.close();
            emit("released " + id);
        }));
        emit("acquired " + id + " " + join(names.stream().map(set::fenceOf)));
        set.lost().thenAccept(loss -> emit("lost " + id + " " + loss.getMessage()));
    }

    private void churn(String id, String name, int count) throws InterruptedException {
        for (int cycle = 0; cycle < count; cycle++) {
            try (var other = settings().build()) {
                holds.put(id + " " + cycle, other.lock(name).acquire());
            }
        }
        emit("churned " + id);
    }

    private void load(String id, String name, int count, Duration duration) throws InterruptedException {
        var pairs = new AtomicLong();
        var errors = new AtomicLong();
        // Busy callers would otherwise delay the start of the others.
        var end = new CompletableFuture<Long>();
        List<Thread> callers = IntStream.range(0, count).mapToObj(index -> spawn(id, () -> {
            long endNanos = end.get();
            while (System.nanoTime() - endNanos < 0) {
                try {
                    client.lock(name + "-" + index).acquire().close();
                    pairs.incrementAndGet();
                } catch (LockstepException error) {
                    errors.incrementAndGet();
                }
            }
        })).toList();
        end.complete(System.nanoTime() + duration.toNanos());
        for (Thread caller : callers) {
            caller.join();
        }
        emit("loaded " + id + " " + pairs + " " + errors);
    }

    private void follow(String id, Watch watch) throws InterruptedException {
        try (watch) {
            while (true) {
                Batch batch = watch.next();
                if (batch.isInitialState()) {
                    emit("reset " + id);
                }
                for (Change change : batch.changes()) {
                    String subject = id + " " + change.name() + " ";
                    change.held().ifPresent(holder -> emit("held " + subject + describe(holder)));
                    change.ended().map(reason -> reason.name().toLowerCase(Locale.ROOT).replace('_', '-'))
                        .ifPresent(reason -> emit("ended " + subject + reason));
                }
            }
        }
    }

    private void cancel(String id) throws InterruptedException {
        Thread thread = acquires.get(id);
        thread.interrupt();
        thread.join();
        if (holds.containsKey(id)) {
            holds.get(id).close();
        }
        emit("cancelled " + id);
    }

    private void observe(String id, String name) throws InterruptedException {
        try (LeaderWatch watch = client.observe(name)) {
            while (true) {
                emit("leader " + id + " " + watch.next().map(Holder::value).orElse("-"));
            }
        }
    }

    private void partitions(String id, String name, int count, String address, String style, String workerId)
            throws InterruptedException, ExecutionException {
        PartitionWorker worker =
            client.partitions(name, count).withId(workerId).withAddress(address).run(owned -> work(id, style, owned));
        pools.get(id).leave.complete(worker::close);
        worker.await();
        emit("left " + id);
    }

    private void lead(String id, String name, String style) throws InterruptedException, ExecutionException {
        Election election = client.lock(name).lead(hold -> work(id, style, new Partition(hold, 1)));
        pools.get(id).leave.complete(election::close);
        election.await();
        emit("left " + id);
    }

    private void work(String id, String style, Partition partition) throws IOException, InterruptedException {
        if (style.equals("failing")) {
            throw new IOException("the test made this work fail");
        }
        Pool pool = pools.get(id);
        var run = new Run(partition, new LinkedBlockingQueue<>());
        pool.latestRuns.put(partition.index(), run);
        String fence = fence(partition::fence);
        if (fence.equals("none")) {
            return;
        }
        emit("started " + id + " " + partition.index() + " " + fence);
        try {
            if (run.commands().take().equals("exit")) {
                System.exit(3);
            }
            throw new IOException("the test made this work fail");
        } catch (InterruptedException cancelled) {
            if (style.equals("stubborn")) {
                pool.unblocked.join();
            } else if (style.equals("saving")) {
                Thread.sleep(200);
                emit("checkpoint " + id + " " + partition.index() + " " + fence(partition::fence));
            } else if (style.equals("raising")) {
                throw new IllegalStateException("stale fence");
            }
        } finally {
            emit("stopped " + id + " " + partition.index());
        }
    }

    private void owners(String id, String name, String key) throws InterruptedException {
        try (PartitionWatch watch = client.observePartitions(name)) {
            while (true) {
                Assignment assignment = watch.next();
                Stream<Optional<Holder>> owners = Stream.concat(
                    Stream.of(assignment.ownerOf(key)), IntStream.range(0, assignment.count()).mapToObj(assignment::owner));
                String addresses = join(owners.map(owner -> owner.map(Holder::value).orElse("-")));
                emit("owners " + id + " " + assignment.count() + " " + addresses);
            }
        }
    }

    private static String describe(Holder holder) {
        return holder.fence() + ":" + holder.slot() + ":" + holder.value();
    }

    private static String join(Stream<?> words) {
        return words.map(String::valueOf).collect(Collectors.joining(" "));
    }

    private static String fence(LongSupplier source) {
        try {
            return Long.toString(source.getAsLong());
        } catch (LockLostException | UnavailableException withheld) {
            return "none";
        }
    }

    private Thread spawn(String id, Task task) {
        Thread thread = new Thread(() -> {
            try {
                task.run();
            } catch (InterruptedException cancelled) {
                // The cancel command reports this.
            } catch (ExecutionException failure) {
                emit("error " + id + " " + failure.getCause().getMessage());
            } catch (RuntimeException error) {
                emit((error instanceof LockBusyException ? "busy " : "error ") + id + " " + error.getMessage());
            }
        });
        thread.setDaemon(true);
        thread.start();
        return thread;
    }

    private void emit(String event) {
        if (!isExiting) {
            out.println(event.replace('\n', ' '));
        }
    }

    private static Duration millis(String text) {
        return Duration.ofMillis(Long.parseLong(text));
    }
}
