package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;

/** An HTTP balancer that records its requests, and can delay them. */
final class Tap implements AutoCloseable {
    /** {@code calls} has the calls of a batch, or the only call. {@code clusterId} may be null. */
    record Request(String method, List<JsonObject> calls, String clusterId) {
        boolean isAcquire() {
            return method.equals("acquire") || method.equals("acquire-batch");
        }
    }

    interface Hook {
        void run(Request request) throws InterruptedException;
    }

    final Queue<Request> requests = new ConcurrentLinkedQueue<>();
    final Queue<String> responses = new ConcurrentLinkedQueue<>();
    /** Runs before a request is forwarded. */
    volatile Hook hook = request -> {};
    private final String target;
    private final HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 1_000);

    Tap(String target) throws IOException {
        this.target = target;
        server.setExecutor(Background.POOL);
        server.createContext("/v1/", this::forward);
        server.start();
    }

    String address() {
        return "127.0.0.1:" + server.getAddress().getPort();
    }

    List<JsonObject> acquires() {
        return requests.stream().filter(Request::isAcquire).flatMap(request -> request.calls().stream()).toList();
    }

    @Override
    public void close() {
        server.stop(0);
    }

    private void forward(HttpExchange exchange) throws IOException {
        try (exchange) {
            String body = new String(exchange.getRequestBody().readAllBytes(), UTF_8);
            String path = exchange.getRequestURI().getPath();
            var request = new Request(
                path.substring("/v1/".length()), callsOf(body), exchange.getRequestHeaders().getFirst("lockstep-cluster-id"));
            requests.add(request);
            hook.run(request);
            var upstream = (HttpURLConnection) URI.create(target + path).toURL().openConnection(java.net.Proxy.NO_PROXY);
            upstream.setRequestProperty("content-type", "application/json");
            upstream.setDoOutput(true);
            upstream.getOutputStream().write(body.getBytes(UTF_8));
            int status = upstream.getResponseCode();
            byte[] response = (status == 200 ? upstream.getInputStream() : upstream.getErrorStream()).readAllBytes();
            responses.add(new String(response, UTF_8));
            exchange.sendResponseHeaders(status, response.length);
            exchange.getResponseBody().write(response);
        } catch (InterruptedException ended) {
            // The client sees the connection close.
        }
    }

    private static List<JsonObject> callsOf(String body) {
        JsonObject json = JsonParser.parseString(body).getAsJsonObject();
        List<JsonObject> calls = new ArrayList<>();
        for (JsonElement call : json.has("calls") ? json.getAsJsonArray("calls") : List.<JsonElement>of(json)) {
            calls.add(call.getAsJsonObject());
        }
        return calls;
    }
}
