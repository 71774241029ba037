package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.EOFException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The framings that a balancer may choose, and malformed responses. */
@Timeout(60)
class ResponseTest {
    private static final String OK = "HTTP/1.1 200 OK\n";
    private static final String CHUNKED = OK + "Transfer-Encoding: Chunked\n\n";

    private record Result(String text, boolean allowsReuse) {}

    @Test
    void delimitedBodyKeepsItsConnection() throws Exception {
        assertEquals(new Result("é", true), read(OK + "Content-Length:  2 \n\né"));
        assertEquals(new Result("ab123456789", true), read(CHUNKED + "1;x=y\na\nA\nb123456789\n0\nTrailer: z\n\n"));
        assertEquals(new Result("", true), read("HTTP/1.1 100 Continue\n\nHTTP/1.1 204\n\n"));
    }

    @Test
    void serverCanEndTheConnection() throws Exception {
        assertEquals(new Result("a", false), read(OK + "Connection: Close\ncontent-length: 1\n\na"));
        assertEquals(new Result("a", false), read("HTTP/1.0 200 OK\ncontent-length: 1\n\na"));
        assertEquals(new Result("a", false), read(OK + "\na"));
    }

    @Test
    void eventCanSpanChunksButMustBeComplete() throws Exception {
        String head = OK + "content-type: text/event-stream\ntransfer-encoding: chunked\n\n";
        assertEquals(new Result("{}", false), read(head + "6\n:x\nda\n7\nta:{}\n\n"));
        assertThrows(EOFException.class, () -> read(head + "7\ndata:{}\n0\n\n"));
    }

    @Test
    void malformedOrEndlessResponseFails() {
        for (String response : List.of("", "SSH-2.0\n\n", OK, OK + "header\n\n", OK + "content-length: 2\n\na",
            OK + "content-length: -1\n\n", OK + "content-length: 1\ncontent-length: 2\n\nab",
            OK + "transfer-encoding: gzip\n\n", CHUNKED + "z\n", CHUNKED + "1\nab\n0\n\n", CHUNKED + "1\na\n",
            "HTTP/1.1 100\n\n".repeat(10_000) + OK + "\n", OK + "\n" + "a".repeat(5 << 20))) {
            assertThrows(IOException.class, () -> read(response), "%.80s".formatted(response));
        }
    }

    private static Result read(String text) throws IOException {
        var connection = new Connection();
        try (var listener = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"))) {
            connection.open("127.0.0.1", (InetSocketAddress) listener.getLocalSocketAddress(), null, Deadline.now());
            Background.POOL.execute(() -> {
                try (Socket server = listener.accept()) {
                    server.getOutputStream().write(text.replace("\n", "\r\n").getBytes(UTF_8));
                } catch (IOException rejected) {
                    // The client has stopped reading.
                }
            });
            var response = new Response(connection);
            String content = response.isStream() ? response.readEvent().strip() : response.readBody();
            return new Result(content, response.allowsReuse());
        } finally {
            connection.close();
        }
    }
}
