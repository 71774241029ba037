import com.google.gson.JsonObject;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Lock;
import io.etcd.jetcd.support.Observers;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import lockstep.LockstepClient;

/**
 * Acquires and releases locks in a closed loop with jetcd or Lockstep's Java library, for {@code versus}.
 *
 * <p>It runs a thread for each lock name. ../src/library.rs describes its arguments and its output.
 */
public final class Pairs {
    private static final Duration RETRY_DELAY = Duration.ofMillis(100);
    private static final Duration REPORT_INTERVAL = Duration.ofMillis(100);

    private static final AtomicLong done = new AtomicLong();
    private static final AtomicLong errors = new AtomicLong();
    private static volatile String lastError;

    /** Acquires one lock, waiting if necessary, and releases it. */
    private interface Pair {
        void run() throws Exception;
    }

    /** An instance of a library. */
    private interface Instance {
        Pair prepare(String name) throws Exception;
    }

    private Pairs() {}

    private static Instance connectEtcd(String endpoint, Duration ttl) {
        Client client = Client.builder().endpoints(endpoint).build();
        Lock locks = client.getLockClient();
        return name -> {
            // Threads that share a lease would not exclude each other.
            long lease = client.getLeaseClient().grant(ttl.toSeconds()).get().getID();
            client.getLeaseClient().keepAlive(lease, Observers.observer(response -> {}));
            ByteSequence bytes = ByteSequence.from(name, StandardCharsets.UTF_8);
            return () -> locks.unlock(locks.lock(bytes, lease).get().getKey()).get();
        };
    }

    private static Instance connectLockstep(String endpoint, Duration ttl) {
        LockstepClient client = LockstepClient.builder(Map.of()).proxies(endpoint).ttl(ttl).build();
        return name -> () -> client.lock(name).acquire().close();
    }

    private static void repeat(Pair pair, CountDownLatch start) {
        try {
            start.await();
        } catch (InterruptedException stopped) {
            return;
        }
        while (true) {
            try {
                pair.run();
                done.incrementAndGet();
            } catch (Exception error) {
                lastError = error.toString();
                errors.incrementAndGet();
                LockSupport.parkNanos(RETRY_DELAY.toNanos());
            }
        }
    }

    private static void run(String library, String endpoints, Duration ttl, List<String> names) throws Exception {
        List<Instance> instances = new ArrayList<>();
        for (String endpoint : endpoints.split(",")) {
            instances.add(switch (library) {
                case "etcd" -> connectEtcd(endpoint, ttl);
                case "lockstep" -> connectLockstep(endpoint, ttl);
                default -> throw new IllegalArgumentException("the library must be etcd or lockstep");
            });
        }
        // Busy callers would otherwise delay the start of the others.
        var start = new CountDownLatch(1);
        List<Thread> callers = new ArrayList<>();
        for (String name : names) {
            Pair pair = instances.get(callers.size() % instances.size()).prepare(name);
            callers.add(new Thread(() -> repeat(pair, start)));
        }
        callers.forEach(Thread::start);
        start.countDown();
        while (!System.out.checkError()) {
            var totals = new JsonObject();
            totals.addProperty("done", done.get());
            totals.addProperty("errors", errors.get());
            totals.addProperty("last_error", lastError);
            System.out.println(totals);
            Thread.sleep(REPORT_INTERVAL.toMillis());
        }
    }

    public static void main(String[] args) {
        try {
            run(args[0], args[1], Duration.ofSeconds(Long.parseLong(args[2])), List.of(args).subList(3, args.length));
        } catch (Exception error) {
            error.printStackTrace();
        }
        // The callers and jetcd's threads would keep the JVM running.
        System.exit(1);
    }
}
