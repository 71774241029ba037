package lockstep.support;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import lockstep.LockstepClient;

/** One node with TLS, whose clients are the tenant {@code shop} of the policy in docs/ops/security.md. */
public final class Cluster implements AutoCloseable {
    /** Outgoing connections do not use this address, so a free port on it stays free. */
    static final String HOST = "127.0.0.18";
    private static final Pattern POLICY = Pattern.compile("(?s)policy.toml <<EOF\n(.*?)\\[principals.\"token:billing\"]");

    private final Path directory;
    private final String endpoint;
    private final String proxy;
    private Process node;

    public Cluster(Path directory) throws IOException, InterruptedException {
        this.directory = directory;
        String peer;
        try (var first = listen(); var second = listen(); var third = listen()) {
            endpoint = HOST + ":" + first.getLocalPort();
            proxy = HOST + ":" + second.getLocalPort();
            peer = HOST + ":" + third.getLocalPort();
        }
        run("cert ca test");
        run("cert node db --host " + HOST);
        run("cert client ops");
        run("cert client shop");
        Files.writeString(directory.resolve("node.toml"), """
            data = "data"
            name = "db"
            admins = ["cert:ops"]
            tls = { ca = "certs/ca.crt", cert = "certs/db.crt", key = "certs/db.key" }
            cluster.members = [{ name = "db", client = "%s", peer = "%s" }]
            cluster.cells = 1
            cluster.segment_mib = 4
            proxy.listen = "%s"
            """.formatted(endpoint, peer, proxy));
        String guide = Files.readString(Path.of("../../../docs/ops/security.md"));
        String policy = POLICY.matcher(guide).results().findFirst().orElseThrow().group(1);
        // ShedLock's fuzz test tries a lock as fast as it can.
        Files.writeString(directory.resolve("policy.toml"), policy.replaceAll("max_writes_per_second.*", ""));
        start();
        administer("init --ignore-peers");
        administer("policy apply policy.toml");
    }

    /** The variables that configure a client. */
    public Map<String, String> environment() {
        return Map.of(
            "LOCKSTEP_PROXY", proxy,
            "LOCKSTEP_TLS_CA", directory.resolve("certs/ca.crt").toString(),
            "LOCKSTEP_TLS_CERT", directory.resolve("certs/shop.crt").toString(),
            "LOCKSTEP_TLS_KEY", directory.resolve("certs/shop.key").toString());
    }

    public LockstepClient client() {
        return LockstepClient.builder(environment()).build();
    }

    /** Runs a {@code lockstep} command as an admin. */
    public void administer(String arguments) throws IOException, InterruptedException {
        run(arguments + " --timeout 60s --endpoints " + endpoint
            + " --tls-ca certs/ca.crt --tls-cert certs/ops.crt --tls-key certs/ops.key");
    }

    /** Restores the cluster from a new backup, with the safe grace period. */
    public void restore() throws IOException, InterruptedException {
        administer("snapshot save backup");
        kill();
        Files.move(directory.resolve("data"), directory.resolve("old-data"));
        run("restore backup --config node.toml --epoch 1 --grace safe");
        start();
        administer("policy apply policy.toml");
    }

    public void start() throws IOException {
        node = command("serve --config node.toml").redirectOutput(directory.resolve("log").toFile()).start();
        Runtime.getRuntime().addShutdownHook(new Thread(node::destroyForcibly));
    }

    public void kill() {
        node.destroyForcibly().onExit().join();
    }

    @Override
    public void close() {
        kill();
    }

    static ServerSocket listen() throws IOException {
        return new ServerSocket(0, 1, InetAddress.getByName(HOST));
    }

    private void run(String arguments) throws IOException, InterruptedException {
        Process process = command(arguments).start();
        String output = new String(process.getInputStream().readAllBytes(), UTF_8);
        if (process.waitFor() != 0) {
            throw new IOException("lockstep " + arguments + " failed: " + output);
        }
    }

    private ProcessBuilder command(String arguments) {
        var command = new ArrayList<>(List.of(arguments.split(" ")));
        command.add(0, System.getenv().getOrDefault("LOCKSTEP_BINARY", "lockstep"));
        var builder = new ProcessBuilder(command).directory(directory.toFile()).redirectErrorStream(true);
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        return builder;
    }
}
