package lockstep;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.concurrent.atomic.AtomicInteger;

/** A TCP balancer that counts its connections. */
final class Relay implements AutoCloseable {
    final AtomicInteger accepted = new AtomicInteger();
    final AtomicInteger ended = new AtomicInteger();
    /** The {@code host:port} for new connections. */
    volatile String target;
    /** If set, new connections get these bytes instead of the target's. */
    volatile byte[] refusal;
    /** While set, the relay holds back all bytes. */
    volatile boolean isFrozen;
    /** The latency in each direction. */
    volatile long delayMs;
    private final ServerSocket listener;

    Relay(String target) throws IOException {
        this(target, "127.0.0.17", 0);
    }

    Relay(String target, String host, int port) throws IOException {
        this.target = target;
        listener = new ServerSocket(port, 50, InetAddress.getByName(host));
        Background.POOL.execute(this::accept);
    }

    int port() {
        return listener.getLocalPort();
    }

    String address() {
        return listener.getInetAddress().getHostAddress() + ":" + port();
    }

    @Override
    public void close() throws IOException {
        listener.close();
    }

    private void accept() {
        try {
            while (true) {
                Socket client = listener.accept();
                accepted.incrementAndGet();
                Background.POOL.execute(() -> serve(client));
            }
        } catch (IOException closed) {
            // The test has ended.
        }
    }

    private void serve(Socket client) {
        String[] address = target.split(":");
        byte[] answer = refusal;
        try (client) {
            if (answer == null) {
                var server = new Socket(address[0], Integer.parseInt(address[1]));
                Background.POOL.execute(() -> copy(server, client));
                copy(client, server);
            } else {
                client.getOutputStream().write(answer);
                client.getInputStream().readAllBytes();
            }
        } catch (IOException broken) {
            // The client sees the connection close.
        }
        ended.incrementAndGet();
    }

    private void copy(Socket from, Socket to) {
        byte[] buffer = new byte[8_192];
        try (from; to) {
            to.setTcpNoDelay(true);
            int length;
            while ((length = from.getInputStream().read(buffer)) > 0) {
                Thread.sleep(delayMs);
                while (isFrozen && !listener.isClosed()) {
                    Thread.sleep(10);
                }
                to.getOutputStream().write(buffer, 0, length);
            }
        } catch (IOException | InterruptedException broken) {
            // Both sides are closed.
        }
    }
}
