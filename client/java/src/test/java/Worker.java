import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import lockstep.Hold;
import lockstep.Leader;
import lockstep.LeaderWatch;
import lockstep.Lease;
import lockstep.LockBusyException;
import lockstep.LockLostException;
import lockstep.LockRequest;
import lockstep.LockstepClient;

/** The conformance suite's worker. It is outside the library's package, so it can use only the public API. */
public final class Worker {
    private interface Task {
        void run() throws InterruptedException;
    }

    private final PrintStream out = new PrintStream(System.out, true, UTF_8);
    private final Map<String, Thread> acquires = new ConcurrentHashMap<>();
    private final Map<String, Hold> holds = new ConcurrentHashMap<>();
    private final LockstepClient client;
    private volatile boolean isExiting;

    private Worker(LockstepClient client) {
        this.client = client;
    }

    public static void main(String[] args) throws IOException {
        Duration ttl = millis(System.getenv().getOrDefault("LOCKSTEP_TTL_MS", "10000"));
        try (var client = LockstepClient.builder().ttl(ttl).build()) {
            var worker = new Worker(client);
            worker.emit("ready");
            var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                worker.execute(line.split(" "));
            }
            worker.isExiting = true;
        }
    }

    private void execute(String[] words) {
        String id = words[1];
        switch (words[0]) {
            case "acquire" -> acquires.put(id, spawn(id, () -> granted(id, acquire(words[2], words[3], words[4]))));
            case "campaign" ->
                acquires.put(id, spawn(id, () -> granted(id, client.lock(words[2]).withValue(words[3]).acquire())));
            case "cancel" -> spawn(id, () -> cancel(id));
            case "fence" -> emit("fence " + id + " " + fence(holds.get(id)));
            case "renew" -> spawn(id, () -> {
                ((Lease) holds.get(id)).renew(millis(words[2]));
                emit("renewed " + id);
            });
            case "release" -> spawn(id, () -> {
                holds.get(id).close();
                emit("released " + id);
            });
            case "observe" -> spawn(id, () -> observe(id, words[2]));
            default -> emit("error " + id + " unknown command " + words[0]);
        }
    }

    private Hold acquire(String name, String mode, String wait) throws InterruptedException {
        String[] parts = mode.split(":");
        LockRequest request = switch (parts[0]) {
            case "exclusive", "lease" -> client.lock(name);
            case "shared" -> client.sharedLock(name);
            case "semaphore" -> client.semaphore(name, Integer.parseInt(parts[1]));
            default -> throw new IllegalArgumentException("the mode must be exclusive, shared, semaphore or lease");
        };
        boolean isLease = parts[0].equals("lease");
        if (wait.equals("forever")) {
            return isLease ? request.acquireLease(millis(parts[1])) : request.acquire();
        }
        Duration timeout = wait.equals("try") ? Duration.ZERO : millis(wait);
        return isLease ? request.acquireLease(millis(parts[1]), timeout) : request.acquire(timeout);
    }

    private void granted(String id, Hold hold) {
        holds.put(id, hold);
        emit("acquired " + id + " " + hold.fence());
        hold.lost().thenAccept(loss -> emit("lost " + id + " " + loss.getMessage()));
        hold.revokeRequested().thenRun(() -> emit("revoke-requested " + id));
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
                emit("leader " + id + " " + watch.next().map(Leader::value).orElse("-"));
            }
        }
    }

    private static String fence(Hold hold) {
        try {
            return hold == null ? "none" : Long.toString(hold.fence());
        } catch (LockLostException lost) {
            return "none";
        }
    }

    private Thread spawn(String id, Task task) {
        Thread thread = new Thread(() -> {
            try {
                task.run();
            } catch (InterruptedException cancelled) {
                // The cancel command reports this.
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
