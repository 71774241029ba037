package lockstep.testing;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import java.io.BufferedInputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import lockstep.LockstepClient;

/**
 * An in-memory substitute for {@link TestServer}, which needs no binary. It serves ordinary clients on a loopback port,
 * so the code under test needs no change. To make a lock busy, acquire it with a second client.
 *
 * <p>It has locks, semaphores, leases, values, time limits and the election loop. Its sessions never expire. Watches,
 * observers, partitions and token checks fail with the reason {@code UNSUPPORTED}.
 */
public final class FakeServer implements AutoCloseable {
    private static final Gson GSON = new Gson();
    private static final Pattern POST = Pattern.compile("(?s)POST /v1/(\\S+) .*content-length: (\\d+).*");

    private final FakeLocks locks = new FakeLocks();
    private final ServerSocket listener;
    private final Set<Socket> connections = ConcurrentHashMap.newKeySet();

    private FakeServer() throws IOException {
        listener = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
    }

    /**
     * Starts a server in this JVM.
     *
     * @return a server whose locks are all free
     * @throws IOException if it cannot listen on a loopback port
     */
    public static FakeServer start() throws IOException {
        var server = new FakeServer();
        spawn(server::accept);
        return server;
    }

    /**
     * Returns the address for Java clients that the application configures itself.
     *
     * @return a URL for {@link LockstepClient.Builder#proxies}
     */
    public String proxy() {
        return "http://127.0.0.1:" + listener.getLocalPort();
    }

    /**
     * Configures a client of this server. It ignores the environment, so it cannot reach a real cluster.
     *
     * @return the builder
     */
    public LockstepClient.Builder clientBuilder() {
        return LockstepClient.builder(Map.of()).proxies(proxy());
    }

    /**
     * Ends all holds of a lock by force, and waits up to 5 s until their clients know, so that the next read of a fence
     * throws. As on a real cluster, a lease notices only at its next renewal or its release.
     *
     * @param name the lock
     * @throws InterruptedException if the thread is interrupted
     */
    public void revoke(String name) throws InterruptedException {
        locks.revoke(name);
    }

    /**
     * Asks all holders of a lock to release it. They notice in about 20 ms, and a lease at its next renewal.
     *
     * @param name the lock
     */
    public void requestRevoke(String name) {
        locks.requestRevoke(name);
    }

    /**
     * Stops the server. Close its clients first.
     *
     * @throws IOException if a socket cannot be closed
     */
    @Override
    public void close() throws IOException {
        listener.close();
        for (Socket connection : connections) {
            connection.close();
        }
    }

    private void accept() {
        try {
            while (true) {
                Socket connection = listener.accept();
                connections.add(connection);
                spawn(() -> serve(connection));
            }
        } catch (IOException closed) {
            // The test has ended.
        }
    }

    private void serve(Socket connection) {
        try (connection) {
            var input = new BufferedInputStream(connection.getInputStream());
            while (!listener.isClosed()) {
                Map<String, ?> reply = answer(input);
                String body = GSON.toJson(reply);
                String status = reply.containsKey("reason") ? "409 Conflict" : "200 OK";
                String head = "HTTP/1.1 " + status + "\r\ncontent-length: " + body.getBytes(UTF_8).length + "\r\n\r\n";
                connection.getOutputStream().write((head + body).getBytes(UTF_8));
            }
        } catch (IOException | InterruptedException closed) {
            // The client reconnects if it needs to.
        } finally {
            connections.remove(connection);
        }
    }

    private Map<String, ?> answer(InputStream input) throws IOException, InterruptedException {
        var head = new StringBuilder();
        while (head.indexOf("\r\n\r\n") < 0) {
            int next = input.read();
            if (next < 0) {
                throw new EOFException();
            }
            head.append((char) next);
        }
        Matcher post = POST.matcher(head);
        if (!post.matches()) {
            // The client's only other requests are health probes.
            return Map.of();
        }
        String body = new String(input.readNBytes(Integer.parseInt(post.group(2))), UTF_8);
        return locks.execute(post.group(1), GSON.fromJson(body, JsonObject.class));
    }

    private static void spawn(Runnable task) {
        var thread = new Thread(task, "lockstep fake");
        thread.setDaemon(true);
        thread.start();
    }
}
