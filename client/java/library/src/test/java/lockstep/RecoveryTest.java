package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ProcessBuilder.Redirect;
import java.net.ConnectException;
import java.net.Socket;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Which connections survive when a real proxy gets no answers from its cell. */
@Timeout(90)
class RecoveryTest {
    private static final String NAME = "/ls/test/recovery";
    private static final int POOL_SIZE = 8;

    private final List<String> retryReasons = new CopyOnWriteArrayList<>();
    private final List<Process> proxies = new ArrayList<>();
    private TestServer server;
    private Relay balancer;

    @BeforeEach
    void start() throws Exception {
        server = TestServer.start();
        balancer = new Relay(startProxy(server.endpoints()));
    }

    @AfterEach
    void stop() throws Exception {
        balancer.close();
        proxies.forEach(proxy -> proxy.destroyForcibly().onExit().join());
        server.close();
    }

    @Test
    void slowCellClosesNoConnection() throws Exception {
        try (var client = connect(balancer.address())) {
            fillPool(client);
            stallCell(client, "UNAVAILABLE");
            assertEquals(0, balancer.ended.get());
        }
    }

    @Test
    void cellWithoutQuorumClosesNoConnectionToAnyAddress() throws Exception {
        try (var second = new Relay(balancer.target, "127.0.0.18", balancer.port());
             var client = connect("proxies.test:" + balancer.port())) {
            fillPool(client);
            stallCell(client, "NO_QUORUM");
            assertTrue(second.accepted.get() > 0, "the other address was not tried");
            assertEquals(0, balancer.ended.get() + second.ended.get());
        }
    }

    @Test
    void cutOffProxyIsLeftForAnotherAddress() throws Exception {
        try (var second = new Relay(balancer.target, "127.0.0.18", balancer.port());
             var client = connect("proxies.test:" + balancer.port())) {
            balancer.target = startProxy("127.0.0.1:1");
            fillPool(client);
            assertEquals(0, second.accepted.get());
            client.get(NAME);
            assertEquals(1, retryReasons.size());
        }
    }

    @Test
    void cutOffProxyIsLeftBehindATcpBalancer() throws Exception {
        String healthy = balancer.target;
        balancer.target = startProxy("127.0.0.1:1");
        try (var client = connect(balancer.address())) {
            fillPool(client);
            balancer.target = healthy;
            client.get(NAME);
            assertTrue(retryReasons.size() <= 2, retryReasons.toString());
        }
    }

    /** Freezes the node until a call is retried for the given reason. */
    private void stallCell(LockstepClient client, String reason) throws Exception {
        client.get(NAME);
        retryReasons.clear();
        signalNode("STOP");
        var read = new FutureTask<>(() -> {
            // The signal does not stop all of the node's threads at once.
            while (!retryReasons.contains(reason)) {
                client.get(NAME);
            }
            return null;
        });
        Background.POOL.execute(read);
        while (!retryReasons.contains(reason) && !read.isDone()) {
            Thread.sleep(20);
        }
        Thread.sleep(500);
        signalNode("CONT");
        read.get();
    }

    private static void signalNode(String signal) throws Exception {
        long pid = ProcessHandle.current().children()
            .filter(child -> child.info().commandLine().orElse("").contains(" dev ")).findFirst().orElseThrow().pid();
        assertEquals(0, new ProcessBuilder("sh", "-c", "kill -" + signal + " " + pid).start().waitFor());
    }

    private static void fillPool(LockstepClient client) throws Exception {
        Pool pool = client.transport.proxies.get(0).pool;
        List<Connection> connections = new ArrayList<>();
        while (connections.size() < POOL_SIZE) {
            Connection connection = pool.take(Pool.Priority.CONTROL, "", Deadline::never);
            connection.write("GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n".getBytes());
            connection.setReadTimeout(ofSeconds(10));
            new Response(connection).readBody();
            connections.add(connection);
        }
        connections.forEach(pool::put);
    }

    private LockstepClient connect(String address) {
        var settings = server.clientBuilder().proxies(address).keepProxyOrder(true);
        return settings.callTimeout(ofSeconds(60)).listener(new Listener() {
            @Override
            public void onRetry(String operation, LockstepException error) {
                retryReasons.add(error.reason());
            }
        }).build();
    }

    private String startProxy(String endpoints) throws Exception {
        int port = ReadmeTest.freePort();
        var builder = new ProcessBuilder(System.getenv().getOrDefault("LOCKSTEP_BINARY", "lockstep"), "proxy",
            "--listen=127.0.0.17:" + port, "--hosts=proxies.test", "--endpoints=" + endpoints);
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        proxies.add(builder.redirectError(Redirect.INHERIT).start());
        while (true) {
            try {
                new Socket("127.0.0.17", port).close();
                return "127.0.0.17:" + port;
            } catch (ConnectException starting) {
                Thread.sleep(20);
            }
        }
    }
}
