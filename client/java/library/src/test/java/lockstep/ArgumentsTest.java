package lockstep;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;

/** Mistakes are reported without a server, with the valid choices. */
class ArgumentsTest {
    @Test
    void invalidRequestsAreRejected() {
        try (var client = builder().proxies("127.0.0.1:1").build()) {
            for (String name : List.of("job", "/ls/shop", "/ls/shop/", "/ls//job", "/ls/shop/a\nb", "/ls/a/\ud800")) {
                rejects("/ls/<namespace>/<segment>", () -> client.lock(name));
            }
            LockRequest lock = client.lock("/ls/shop/\ud83d\udd12");
            rejects("512 bytes", () -> client.observe("/ls/shop/" + "é".repeat(252)));
            rejects("/ls/<namespace>", () -> client.watchPrefix("/ls/shop/"));
            rejects("at least one", () -> client.locks(List.of()));
            rejects("/ls/<namespace>/<segment>", () -> client.locks(List.of("/ls/a/b", "job")));
            rejects("surrogate", () -> Arguments.value("\ud800"));
            rejects("surrogate", () -> LockstepClient.escapeSegment("\ud800"));
            rejects("1 to 65535", () -> client.semaphore("/ls/a/b", 0));
            rejects("1024 bytes", () -> lock.withValue("x".repeat(1_025)));
            rejects("zero or positive", () -> lock.acquire(Duration.ofSeconds(-1)));
            rejects("1 s to 24 h", () -> lock.acquireLease(Duration.ofDays(2)));
            rejects("0 to 60 s", () -> lock.withLockDelay(Duration.ofSeconds(61)));
            rejects("1 s to 30 days", () -> lock.withMaxHold(Duration.ofMillis(999)));
            rejects("0 to 24 h", () -> lock.withMinHold(Duration.ofDays(2)));
        }
    }

    @Test
    void invalidSettingsAreRejected(@TempDir Path directory) throws IOException {
        for (String address : List.of("", "host", "host:70000", "ftp://host:1", "a b:1")) {
            rejects("host:port", () -> builder().proxies(address).build());
        }
        Path empty = Files.createFile(directory.resolve("empty"));
        rejects("1 s to 60 s", () -> builder().ttl(Duration.ofMillis(999)));
        rejects("no PEM certificate", () -> builder().tlsCa(empty).build());
        rejects("NoSuchFile", () -> builder().tokenFile(directory.resolve("missing")).build());
        rejects("LOCKSTEP_TLS_KEY", () -> LockstepClient.builder(Map.of("LOCKSTEP_TLS_CERT", "a.crt")).build());
        assertFalse(rejects("printable ASCII", () -> builder().token("se\ncret")).contains("cret"));
    }

    @Test
    void misplacedSecretsAreNotEchoed() {
        for (String variable : List.of("LOCKSTEP_TOKEN_FILE", "LOCKSTEP_TLS_CA", "LOCKSTEP_AUTH_TOKEN")) {
            hidesSecret(variable, "hunter2 x");
            // No path has this character. On Windows, the same holds for the line breaks of a PEM file.
            hidesSecret(variable, "hunter2\0");
        }
        for (String address : List.of("https://u:hunter2@host:1", "u:hunter2@host:1", "https://u:1/hunter2@host",
            "https://u:hunter2 %@host", "https://host?token=hunter2", "hunter2", "hunter2 %")) {
            hidesSecret("LOCKSTEP_PROXY", address);
        }
    }

    @Test
    void tokenNeedsTlsOrLoopback() {
        // 0.0.0.0 counts as remote, but a connection to it stays on this host.
        builder().token("secret").proxies("localhost:1", "127.0.0.9:1", "[::1]:1", "https://0.0.0.0:1")
            .build().close();
        for (String address : List.of("0.0.0.0:1", "http://example.com", "127.0.0.1.example.com:1")) {
            rejects("needs TLS", () -> builder().token("secret").proxies("localhost:1", address).build());
        }
    }

    @Test
    void brokenTokenFileKeepsThePreviousToken(@TempDir Path directory) throws IOException {
        Path path = Files.writeString(directory.resolve("token"), "old\n");
        var token = new TokenFile(path);
        Files.writeString(path, "");
        assertEquals("old", token.get());
        Files.writeString(path, "new\n");
        assertEquals("new", token.get());
    }

    private static LockstepClient.Builder builder() {
        return LockstepClient.builder(Map.of());
    }

    private static void hidesSecret(String variable, String value) {
        var environment = Map.of(variable, value);
        var error = assertThrows(IllegalArgumentException.class, () -> LockstepClient.builder(environment).build());
        var trace = new StringWriter();
        error.printStackTrace(new PrintWriter(trace));
        assertTrue(error.getMessage().contains(variable), error.getMessage());
        assertFalse(trace.toString().contains("hunter2"), trace.toString());
    }

    private static String rejects(String expected, Executable call) {
        String message = assertThrows(IllegalArgumentException.class, call).getMessage();
        assertTrue(message.contains(expected), message);
        return message;
    }
}
