package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.net.ProtocolException;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Reads one HTTP/1.1 response (RFC 9112). The JDK's own client does not serve here: it cannot pace or drop connections,
 * tries only the first address of a name, and cannot be closed before JDK 21.
 */
final class Response {
    private static final int HEAD_BYTES_MAX = 64 << 10;
    /** The largest reply lists a session's 1,024 locks, in about 1 MiB. */
    private static final int TEXT_BYTES_MAX = 4 << 20;
    private static final Pattern STATUS_LINE = Pattern.compile("HTTP/1\\.([01]) (\\d{3})( .*)?", Pattern.DOTALL);

    private enum Framing { LENGTH, CHUNKS, UNTIL_CLOSE }

    private final Connection connection;
    private int status;
    private boolean isStream;
    private boolean isPersistent;
    private Framing framing;
    /** What the head, or the lines between two chunks, may still use. */
    private int headBytesLeft = HEAD_BYTES_MAX;
    /** Of the body or the current chunk. */
    private long bytesLeft;
    private boolean isFirstChunk = true;
    private boolean hasEnded;

    /** Reads the head, after any interim responses. */
    Response(Connection connection) throws IOException {
        this.connection = connection;
        do {
            readHead();
        } while (status < 200);
    }

    int status() {
        return status;
    }

    /** Whether the body consists of server-sent events. */
    boolean isStream() {
        return isStream;
    }

    /** Whether the connection can carry another request now. */
    boolean allowsReuse() {
        return hasEnded && isPersistent && framing != Framing.UNTIL_CLOSE;
    }

    String readBody() throws IOException {
        return readUntil(-1);
    }

    /** Returns the data of the next event. The proxy writes it on one line. */
    String readEvent() throws IOException {
        while (true) {
            String line = readUntil('\n');
            if (hasEnded) {
                throw new EOFException("the stream ended");
            }
            if (line.startsWith("data:")) {
                return line.substring("data:".length());
            }
        }
    }

    private void readHead() throws IOException {
        Matcher start = STATUS_LINE.matcher(readLine());
        require(start.matches(), "an invalid status line");
        status = Integer.parseInt(start.group(2));
        Map<String, String> headers = readHeaders();
        isPersistent = start.group(1).equals("1") && !headers.getOrDefault("connection", "").contains("close");
        isStream = headers.getOrDefault("content-type", "").startsWith("text/event-stream");
        if (status < 200 || status == 204 || status == 304) {
            framing = Framing.LENGTH;
        } else if (headers.containsKey("transfer-encoding")) {
            require(headers.get("transfer-encoding").equals("chunked"), "an unsupported transfer coding");
            framing = Framing.CHUNKS;
        } else if (headers.containsKey("content-length")) {
            framing = Framing.LENGTH;
            bytesLeft = parseLength(headers.get("content-length"), 10);
        } else {
            framing = Framing.UNTIL_CLOSE;
            bytesLeft = Long.MAX_VALUE;
        }
    }

    /** Names and values are in lower case. */
    private Map<String, String> readHeaders() throws IOException {
        Map<String, String> headers = new HashMap<>();
        for (String line = readLine(); !line.isEmpty(); line = readLine()) {
            String[] field = line.toLowerCase(Locale.ROOT).split(":", 2);
            require(field.length == 2, "an invalid header");
            headers.merge(field[0], field[1].strip(), (first, second) -> first + "," + second);
        }
        return headers;
    }

    private String readLine() throws IOException {
        var line = new StringBuilder();
        for (int next = connection.read(); next != '\n'; next = connection.read()) {
            if (next < 0) {
                throw new EOFException("the connection was closed");
            }
            require(--headBytesLeft >= 0, "oversized headers");
            line.append((char) next);
        }
        return line.toString().stripTrailing();
    }

    private String readUntil(int delimiter) throws IOException {
        var text = new ByteArrayOutputStream();
        int length = 0;
        for (int next = readBodyByte(); next >= 0 && next != delimiter; next = readBodyByte()) {
            require(++length <= TEXT_BYTES_MAX, "an oversized body");
            text.write(next);
        }
        return text.toString(UTF_8);
    }

    private int readBodyByte() throws IOException {
        if (bytesLeft == 0 && framing == Framing.CHUNKS) {
            startChunk();
        }
        if (bytesLeft == 0) {
            hasEnded = true;
            return -1;
        }
        bytesLeft--;
        int next = connection.read();
        require(next >= 0 || framing == Framing.UNTIL_CLOSE, "a truncated body");
        hasEnded = next < 0;
        return next;
    }

    private void startChunk() throws IOException {
        headBytesLeft = HEAD_BYTES_MAX;
        require(isFirstChunk || readLine().isEmpty(), "a chunk that exceeds its length");
        isFirstChunk = false;
        bytesLeft = parseLength(readLine().split(";", 2)[0].strip(), 16);
        if (bytesLeft == 0) {
            // Skips the trailers.
            readHeaders();
        }
    }

    private static long parseLength(String text, int radix) throws ProtocolException {
        try {
            return Integer.toUnsignedLong(Integer.parseUnsignedInt(text, radix));
        } catch (NumberFormatException error) {
            throw new ProtocolException("the HTTP response has an invalid length");
        }
    }

    private static void require(boolean condition, String defect) throws ProtocolException {
        if (!condition) {
            throw new ProtocolException("the HTTP response has " + defect);
        }
    }
}
