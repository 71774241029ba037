package lockstep;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.lang.System.Logger.Level;
import java.nio.file.Path;
import java.util.function.Supplier;
import javax.net.ssl.SSLSocketFactory;

/**
 * TLS files that are read for each new connection, so that they can rotate. Unusable ones keep the previous context.
 *
 * <p>Each change gets a new context, whose session cache is empty. A resumed session would skip the verification of the
 * server, and keep the old client certificate.
 */
final class TlsFiles implements Supplier<SSLSocketFactory> {
    private static final String CA = "the CA bundle (LOCKSTEP_TLS_CA)";
    private static final String CERT = "the client certificate (LOCKSTEP_TLS_CERT)";
    private static final String KEY = "the client key (LOCKSTEP_TLS_KEY)";

    /** A file and its text. */
    record Pem(Path path, String text) {
        String quotedPath() {
            return Arguments.quote(path);
        }
    }

    private record Contents(Pem ca, Pem cert, Pem key) {}

    private final Path ca;
    private final Path cert;
    private final Path key;

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private Contents loaded;
    private SSLSocketFactory sockets;
    private boolean isBroken;

    /** A null {@code ca} means the JVM's trust store, and a null {@code cert} means no client certificate. */
    TlsFiles(Path ca, Path cert, Path key) {
        this.ca = absolute(ca);
        this.cert = absolute(cert);
        this.key = absolute(key);
        mutex.run(() -> apply(new Contents(read(CA, this.ca), read(CERT, this.cert), read(KEY, this.key))));
    }

    @Override
    public SSLSocketFactory get() {
        return mutex.get(() -> {
            // These are independent, so that a half-replaced key pair does not hide a new CA.
            boolean hasCa = reload(() -> new Contents(read(CA, ca), loaded.cert(), loaded.key()));
            boolean hasPair = reload(() -> new Contents(loaded.ca(), read(CERT, cert), read(KEY, key)));
            isBroken = !hasCa || !hasPair;
            return sockets;
        });
    }

    private boolean reload(Supplier<Contents> contents) {
        try {
            apply(contents.get());
            return true;
        } catch (IllegalArgumentException error) {
            Log.add(isBroken ? Level.DEBUG : Level.WARNING,
                "cannot reload the TLS files; using the previous ones: " + error.getMessage());
            return false;
        }
    }

    private void apply(Contents contents) {
        if (!contents.equals(loaded)) {
            sockets = Tls.context(contents.ca(), contents.cert(), contents.key()).getSocketFactory();
            loaded = contents;
        }
    }

    /** Keeps symbolic links, because Kubernetes rotates a secret by swapping one. */
    private static Path absolute(Path path) {
        return path == null ? null : path.toAbsolutePath();
    }

    private static Pem read(String what, Path path) {
        return path == null ? null : new Pem(path, new String(Arguments.file(what, path), ISO_8859_1));
    }
}
