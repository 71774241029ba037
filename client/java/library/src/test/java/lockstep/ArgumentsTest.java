package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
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
import lockstep.testing.FakeServer;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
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

    @Test
    void tokenIsTrimmedAndLosesItsByteOrderMark(@TempDir Path directory) throws IOException {
        for (String text : List.of("secret\n", "secret\r\n", " secret ", "\ufeffsecret", "\ufeffsecret\r\n")) {
            String file = Files.writeString(directory.resolve("token"), text).toString();
            assertEquals("secret", tokenOf(builder().token(text)));
            assertEquals("secret", tokenOf(Map.of("LOCKSTEP_AUTH_TOKEN", text, "LOCKSTEP_TOKEN_FILE", "")));
            assertEquals("secret", tokenOf(Map.of("LOCKSTEP_AUTH_TOKEN", "other", "LOCKSTEP_TOKEN_FILE", file)));
        }
        // This is what the JVM makes of the mark in the POSIX locale.
        assertEquals("secret", tokenOf(Map.of("LOCKSTEP_AUTH_TOKEN", "\ufffd\ufffd\ufffdsecret")));
        assertNull(tokenOf(Map.of("LOCKSTEP_AUTH_TOKEN", "")));
    }

    @Test
    void proxyEntriesAreTrimmedAndInvalidOnesAreQuoted() {
        try (var client = LockstepClient.builder(Map.of("LOCKSTEP_PROXY", " 127.0.0.1:1 ,\t127.0.0.1:2\r\n"))
                .keepProxyOrder(true).build()) {
            assertEquals(List.of("http://127.0.0.1:1/", "http://127.0.0.1:2/"),
                client.transport.proxies.stream().map(proxy -> proxy.url.toString()).toList());
        }
        Map.of("\"127.0.0.1:1\"", "\\\"127.0.0.1:1\\\"", "'127.0.0.1:1'", "'127.0.0.1:1'", "'localhost'", "'localhost'",
            "http://localhost/a'", "http://localhost/a'", "local\rhost:1", "local\\rhost:1",
            "localhost:70000", "localhost:70000",
            "http://localhost/\ud800", "http://localhost/\\ud800", "//localhost/://", "//localhost/://")
            .forEach((entry, shown) -> rejects("got \"" + shown + "\"", () -> builder().proxies(entry).build()));
        hidesSecret("LOCKSTEP_PROXY", "\"https://u:hunter2@host:1\"");
        hidesSecret("LOCKSTEP_PROXY", "u:hunter2");
        var split = Map.of("LOCKSTEP_PROXY", "https://u:hunter2,x@localhost:1");
        assertFalse(rejects("password", LockstepClient.builder(split).keepProxyOrder(true)::build).contains("hunter2"));
    }

    @Test
    void textWithAnUnpairedSurrogateIsRejected() {
        String text = "0123456789abcdef\ud800";
        rejects("surrogate", () -> builder().clientId(text));
        try (var client = builder().proxies("127.0.0.1:1").callTimeout(Duration.ofMillis(1)).build()) {
            rejects("surrogate", () -> client.lock("/ls/a/" + text));
            rejects("surrogate", () -> client.watchPrefix("/ls/a/" + text));
            rejects("surrogate", () -> client.resumeLease("/ls/a/b", text, Duration.ofSeconds(1)));
            rejects("surrogate", () -> client.check("/ls/a/b", 1, text));
        }
    }

    @Test
    void serverRevokesNoOtherLockInPlaceOfAnInvalidName() throws Exception {
        try (var server = TestServer.start()) {
            rejects("surrogate", () -> server.revoke("/ls/a/\ud800"));
        }
    }

    @Test
    void rejectedTextIsQuoted(@TempDir Path directory) throws Exception {
        String name = "/ls/a/\"b\n\u001b[0m\u007f\u009b\ud800";
        String quoted = "\"/ls/a/\\\"b\\n\\u001b[0m\\u007f\\u009b\\ud800\"";
        try (var server = FakeServer.start(); var client = server.clientBuilder().build();
             var set = client.locks(List.of("/ls/a/b")).acquire()) {
            rejects(quoted, () -> client.lock(name));
            rejects(quoted, () -> client.watchPrefix(name));
            rejects(quoted, () -> client.partitions(name, 1));
            rejects(quoted, () -> set.fenceOf(name));
        }
        rejects(quoted, () -> LockstepClient.builder(Map.of("LOCKSTEP_KEEP_PROXY_ORDER", name)));
        Path empty = Files.createFile(directory.resolve("a\nb"));
        rejects("a\\nb\"", () -> builder().tokenFile(empty).build());
        rejects("a\\nb\"", () -> builder().tlsCa(empty).build());
    }

    @Test
    void filesAreReadUpTo4MiB(@TempDir Path directory) throws IOException {
        Path path = Files.writeString(directory.resolve("token"), "old" + " ".repeat((4 << 20) - 3));
        var token = new TokenFile(path);
        Files.writeString(path, "new" + " ".repeat((4 << 20) - 2));
        assertEquals("old", token.get());
        for (Path file : List.of(path, Path.of("/dev/zero"))) {
            rejects("larger than 4 MiB", () -> builder().tokenFile(file).build());
            rejects("larger than 4 MiB", () -> builder().tlsCa(file).build());
            rejects("larger than 4 MiB", () -> builder().tlsCertificate(file, Path.of("/dev/null")).build());
            rejects("larger than 4 MiB", () -> builder().tlsCertificate(Path.of("/dev/null"), file).build());
        }
    }

    @Test
    @Timeout(60)
    void fileCanBeAPipe(@TempDir Path directory) throws Exception {
        Path pipe = directory.resolve("pipe");
        assertEquals(0, new ProcessBuilder("mkfifo", pipe.toString()).start().waitFor());
        Process writer = new ProcessBuilder("sh", "-c", "printf secret > \"$0\"", pipe.toString()).start();
        try {
            assertEquals("secret", new String(Arguments.file("a pipe", pipe), UTF_8));
        } finally {
            writer.destroyForcibly();
        }
    }

    private static String tokenOf(Map<String, String> environment) {
        return tokenOf(LockstepClient.builder(environment));
    }

    private static String tokenOf(LockstepClient.Builder settings) {
        try (var client = settings.proxies("127.0.0.1:1").build()) {
            return client.transport.token();
        }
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
