package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonParser;
import java.net.URI;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A client that expects one cluster, and reaches a proxy of another. */
@Timeout(60)
class ClusterIdTest {
    private static TestServer right;
    private static TestServer wrong;
    private static String id;

    @BeforeAll
    static void start() throws Exception {
        right = TestServer.start();
        wrong = TestServer.start();
        id = idOf(right);
    }

    @AfterAll
    static void stop() {
        right.close();
        wrong.close();
    }

    @Test
    void malformedIdNamesItsSetting() {
        for (String text : List.of("abc", "0".repeat(32), "g".repeat(32), id + "\n")) {
            var variable = assertThrows(IllegalArgumentException.class, expecting(text)::build);
            assertTrue(variable.getMessage().startsWith("LOCKSTEP_CLUSTER_ID: expected a cluster id"), variable.getMessage());
            var setting = assertThrows(IllegalArgumentException.class, () -> expecting("").clusterId(text));
            assertTrue(setting.getMessage().startsWith("clusterId: expected a cluster id"), setting.getMessage());
        }
    }

    @Test
    void settingOverridesTheVariableAndAnEmptyOneIsUnset() throws Exception {
        for (var settings : List.of(expecting("abc").clusterId(id.toUpperCase(Locale.ROOT)), expecting(""))) {
            try (var client = settings.proxies(right.proxy()).build()) {
                client.lock("/ls/test/override").tryAcquire().orElseThrow().close();
            }
        }
    }

    @Test
    void everyRequestNamesTheCluster() throws Exception {
        try (var tap = new Tap(right.proxy())) {
            try (var client = expecting(id).proxies(tap.address()).build()) {
                var callers = new Callers(40, index -> client.lock("/ls/test/header" + index).acquire().close());
                try (callers) {
                    Callers.await("a batch", () -> tap.requests.stream().anyMatch(request -> request.calls().size() > 1));
                }
            }
            assertEquals(Set.of(id), tap.requests.stream().map(Tap.Request::clusterId).collect(Collectors.toSet()));
        }
    }

    @Test
    void wrongClusterGrantsNothingAndCausesNoHandshakeStorm() throws Exception {
        try (var relay = new Relay(addressOf(wrong));
             var client = expecting(id).proxies(relay.address()).callTimeout(ofSeconds(2)).build()) {
            Deadline started = Deadline.now();
            String wrongId = idOf(wrong);
            var callers = new Callers(50, index -> {
                try {
                    client.get("/ls/test/storm");
                } catch (UnavailableException expected) {
                    // The acquire checks the message.
                }
            });
            try (callers) {
                String message = assertThrows(UnavailableException.class, client.lock("/ls/test/storm")::tryAcquire).getMessage();
                assertTrue(message.contains(id) && message.contains(wrongId), message);
            }
            assertTrue(relay.accepted.get() < 50 * (1 + started.elapsed().toSeconds()), relay.accepted + " connections");
        }
    }

    @Test
    void wrongProxyIsLeftForTheNext() throws Exception {
        try (var client = expecting(id).proxies(wrong.proxy(), right.proxy()).keepProxyOrder(true).build();
             var hold = client.lock("/ls/test/next").acquire();
             var observer = right.clientBuilder().build()) {
            assertEquals(1, observer.get(hold.name()).holderCount());
        }
    }

    @Test
    void wrongProxyBehindABalancerEndsNoSession() throws Exception {
        try (var balancer = new Relay(addressOf(right));
             var client = expecting(id).proxies(balancer.address()).build();
             var warnings = new LoggedWarnings()) {
            Hold hold = client.lock("/ls/test/balanced").acquire();
            balancer.target = addressOf(wrong);
            client.transport.proxies.get(0).pool.retire(connection -> true);
            var callers = new Callers(40, index -> client.lock("/ls/test/balanced" + index).acquire().close());
            try (callers) {
                Callers.await("a warning", () -> !warnings.containing(id).isEmpty());
                balancer.target = addressOf(right);
                hold.setValue("still held");
            }
            hold.close();
        }
    }

    private static LockstepClient.Builder expecting(String cluster) {
        return LockstepClient.builder(Map.of("LOCKSTEP_CLUSTER_ID", cluster));
    }

    private static String addressOf(TestServer server) {
        return URI.create(server.proxy()).getAuthority();
    }

    private static String idOf(TestServer server) throws Exception {
        var command = new ProcessBuilder(
            System.getenv().getOrDefault("LOCKSTEP_BINARY", "lockstep"), "status", "--json", "--endpoints=" + server.endpoints());
        command.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        return JsonParser.parseReader(command.start().inputReader()).getAsJsonObject().get("cluster").getAsString();
    }
}
