import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import lockstep.testing.TestServer;

/** Compares the CPU time of an acquire and release with that of two bare calls. Run it with {@code .ci/java --cost}. */
public final class Cost {
    private static final int CALLERS = 16;
    private static final int WARM_UP_PAIRS = 40_000;
    private static final int ROUND_PAIRS = 2_000;
    private static final int ROUNDS = 5;

    private interface Pair {
        void run(String name) throws Exception;
    }

    /** Calls the proxy through the JDK's HTTP client, in one session. */
    private static final class Bare implements Pair {
        private final HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        private final AtomicLong lastId = new AtomicLong();
        private final String proxy;
        private final String session;

        Bare(String proxy) throws Exception {
            this.proxy = proxy;
            session = post("open-session", Map.of("namespace", "cost", "ttl_ms", 60_000)).get("session").getAsString();
        }

        @Override
        public void run(String name) throws Exception {
            long id = lastId.incrementAndGet();
            if (id % 1_000 == 0) {
                post("keep-alive", Map.of("session", session));
            }
            JsonObject reply = post("acquire", Map.of("session", session, "name", name, "request_id", id));
            String token = reply.getAsJsonObject("grant").get("token").getAsString();
            post("release", Map.of("session", session, "name", name, "request_id", id, "token", token));
        }

        private JsonObject post(String method, Map<String, Object> fields) throws Exception {
            var body = new JsonObject();
            fields.forEach((field, value) -> body.addProperty(field, value.toString()));
            HttpRequest request = HttpRequest.newBuilder(URI.create(proxy + "/v1/" + method))
                .header("content-type", "application/json").POST(HttpRequest.BodyPublishers.ofString(body.toString()))
                .build();
            HttpResponse<String> response = http.send(request, HttpResponse.BodyHandlers.ofString());
            if (response.statusCode() != 200) {
                throw new IOException(method + " failed: " + response.body());
            }
            return JsonParser.parseString(response.body()).getAsJsonObject();
        }
    }

    private Cost() {}

    public static void main(String[] args) throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(CALLERS);
        try (var server = TestServer.start(); var client = server.clientBuilder().build()) {
            Pair library = name -> {
                try (var hold = client.lock(name).acquire()) {
                    hold.fence();
                }
            };
            Pair bare = new Bare(server.proxy());
            double[] libraryMs = new double[ROUNDS];
            double[] bareMs = new double[ROUNDS];
            // Later rounds overwrite those of the warm-up.
            for (int round = 0; round < WARM_UP_PAIRS / ROUND_PAIRS + ROUNDS; round++) {
                libraryMs[round % ROUNDS] = cpuMsPerPair(threads, library);
                bareMs[round % ROUNDS] = cpuMsPerPair(threads, bare);
            }
            System.out.println("rounds: library " + Arrays.toString(libraryMs) + ", bare " + Arrays.toString(bareMs));
            System.out.printf("Java %s, CPU time per pair: library %.2f ms, bare %.2f ms, ratio %.2f%n",
                Runtime.version(), median(libraryMs), median(bareMs), median(libraryMs) / median(bareMs));
        } finally {
            threads.shutdownNow();
        }
    }

    private static double cpuMsPerPair(ExecutorService threads, Pair pair) throws Exception {
        long beforeMs = cpuMs();
        List<Future<?>> callers = new ArrayList<>();
        for (int caller = 0; caller < CALLERS; caller++) {
            String name = "/ls/cost/" + caller;
            callers.add(threads.submit(() -> {
                for (int i = 0; i < ROUND_PAIRS / CALLERS; i++) {
                    pair.run(name);
                }
                return null;
            }));
        }
        for (Future<?> caller : callers) {
            caller.get();
        }
        return (double) (cpuMs() - beforeMs) / ROUND_PAIRS;
    }

    private static long cpuMs() {
        return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis();
    }

    private static double median(double[] values) {
        return Arrays.stream(values).sorted().toArray()[values.length / 2];
    }
}
