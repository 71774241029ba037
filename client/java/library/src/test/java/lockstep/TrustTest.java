package lockstep;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.lang.ProcessBuilder.Redirect;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.util.Base64;
import java.util.List;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Which servers a CA file admits. */
@Timeout(120)
class TrustTest {
    private static final String PASSWORD = "password";

    @TempDir
    Path directory;

    @Test
    void intermediateAloneTrustsOnlyItsOwnCertificates() throws Exception {
        issue("root", "-ext bc:c");
        issue("issuing", "-ext bc:c -signer root");
        issue("sibling", "-ext bc:c -signer root");
        for (String issuer : List.of("root", "issuing", "sibling")) {
            issue("leaf-of-" + issuer, "-ext san=ip:127.0.0.1 -signer " + issuer);
        }
        var store = KeyStore.getInstance(directory.resolve("store").toFile(), PASSWORD.toCharArray());
        Path ca = Files.writeString(directory.resolve("ca.crt"), pem(store.getCertificate("issuing")));
        connect(ca, store, "leaf-of-issuing");
        for (String leaf : List.of("leaf-of-root", "leaf-of-sibling")) {
            var error = assertThrows(IOException.class, () -> connect(ca, store, leaf));
            assertTrue(Tls.diagnose(error).contains("untrusted"), error.toString());
        }
    }

    private void issue(String name, String options) throws Exception {
        String arguments = "-J-XX:TieredStopAtLevel=1 -genkeypair -keyalg EC -keystore store "
            + "-storepass %s -alias %s -dname CN=%s %s".formatted(PASSWORD, name, name, options);
        var keytool = new ProcessBuilder(Path.of(System.getProperty("java.home"), "bin", "keytool").toString());
        keytool.command().addAll(List.of(arguments.split(" ")));
        assertEquals(0, keytool.directory(directory.toFile()).redirectError(Redirect.DISCARD).start().waitFor(), name);
    }

    /** Runs a handshake with a server that presents the leaf's whole chain. */
    private void connect(Path ca, KeyStore store, String leaf) throws Exception {
        var identity = KeyStore.getInstance("PKCS12");
        char[] password = PASSWORD.toCharArray();
        identity.load(null, null);
        identity.setKeyEntry(leaf, store.getKey(leaf, password), password, store.getCertificateChain(leaf));
        var keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        keys.init(identity, password);
        var context = SSLContext.getInstance("TLS");
        context.init(keys.getKeyManagers(), null, null);
        var connection = new Connection();
        try (var listener = context.getServerSocketFactory().createServerSocket(0, 1, InetAddress.getByName("127.0.0.1"))) {
            Background.POOL.execute(() -> serve(listener));
            var address = (InetSocketAddress) listener.getLocalSocketAddress();
            connection.open("127.0.0.1", address, new TlsFiles(ca, null, null), Deadline.now());
        } finally {
            connection.close();
        }
    }

    private static void serve(ServerSocket listener) {
        try (var socket = listener.accept()) {
            socket.getInputStream().read();
        } catch (IOException closed) {
            // The client reports the outcome.
        }
    }

    private static String pem(Certificate certificate) throws Exception {
        String text = Base64.getMimeEncoder().encodeToString(certificate.getEncoded());
        return "-----BEGIN CERTIFICATE-----\n" + text + "\n-----END CERTIFICATE-----\n";
    }
}
