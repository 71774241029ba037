package lockstep;

import java.io.EOFException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketTimeoutException;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.time.Duration;
import java.util.function.Supplier;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.SSLSocketFactory;

/**
 * A TCP or TLS connection. One thread uses it at a time, and any thread may close it.
 *
 * <p>Its socket comes from a channel, because an interrupt does not end a read from a plain socket.
 */
final class Connection {
    private final byte[] buffer = new byte[2_048];
    private final ConnectRace race = new ConnectRace();
    private int position;
    private int end;
    private Socket socket;
    private boolean wasUsed;
    private volatile SocketChannel channel;
    private volatile boolean isClosed;

    /** Null until the proxy's name is resolved. */
    volatile InetAddress address;
    /** The TLS configuration of its handshake. Null for plaintext, or before the handshake. */
    volatile SSLSocketFactory tlsSockets;
    /** When the dial started, and later when the connection became idle. Guarded by its pool. */
    Deadline since = Deadline.now();
    /** Whether to close it after its current exchange. Guarded by its pool. */
    boolean isRetired;

    /** Blocks until the connection is ready or closed. {@code tls} is null for plaintext. */
    void open(String host, InetSocketAddress target, Supplier<SSLSocketFactory> tls, Deadline silentSince)
            throws IOException {
        address = target.getAddress();
        channel = race.run(target, silentSince);
        if (isClosed) {
            channel.close();
        }
        channel.configureBlocking(true);
        socket = channel.socket();
        socket.setTcpNoDelay(true);
        if (tls != null) {
            tlsSockets = tls.get();
            var secured = (SSLSocket) tlsSockets.createSocket(socket, host, target.getPort(), true);
            Tls.handshake(secured, host);
            socket = secured;
        }
    }

    /**
     * Checks that the server has not closed an idle connection. Once a request is written, it may have executed.
     *
     * @throws IOException if it was closed before its first use, which is how TLS 1.3 rejects a client's certificate
     */
    boolean isUsable() throws IOException {
        if (!wasUsed) {
            // Session tickets may be waiting, so this must read through TLS, although that blocks for 1 ms.
            if (socket instanceof SSLSocket ? awaitInput(Duration.ZERO) : !isQuiet()) {
                throw new EOFException("the connection was closed before its first request");
            }
            return true;
        }
        try {
            return isQuiet();
        } catch (IOException reset) {
            return false;
        }
    }

    void write(byte[] bytes) throws IOException {
        wasUsed = true;
        socket.getOutputStream().write(bytes);
    }

    /** Waits for a byte or the end of the input. It reads even with no time left, so a late thread sees its reply. */
    boolean awaitInput(Duration timeout) throws IOException {
        setReadTimeout(timeout);
        try {
            fill();
            return true;
        } catch (SocketTimeoutException silent) {
            return false;
        }
    }

    void setReadTimeout(Duration timeout) throws IOException {
        // Rounds up, also because 0 would disable the timeout.
        socket.setSoTimeout(Math.toIntExact(timeout.toMillis() + 1));
    }

    /** Returns the next byte, or -1 at the end of the input. */
    int read() throws IOException {
        fill();
        return position < end ? buffer[position++] & 0xff : -1;
    }

    /** Whether its TCP connect to that address is unanswered. */
    boolean isConnectingTo(InetAddress other) {
        return channel == null && other.equals(address);
    }

    boolean isClosed() {
        return isClosed;
    }

    /** Skips the closing alert of TLS, which could block. */
    void close() {
        isClosed = true;
        race.cancel();
        if (channel != null) {
            ConnectRace.close(channel);
        }
    }

    /** Checks without blocking that neither a byte nor the end of the input has arrived. */
    private boolean isQuiet() throws IOException {
        channel.configureBlocking(false);
        boolean isQuiet = position == end && channel.read(ByteBuffer.allocate(1)) == 0;
        channel.configureBlocking(true);
        return isQuiet;
    }

    private void fill() throws IOException {
        if (position == end) {
            end = socket.getInputStream().read(buffer);
            position = 0;
        }
    }
}
