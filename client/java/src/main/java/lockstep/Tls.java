package lockstep;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;

/** Builds a TLS context from PEM files. */
final class Tls {
    private static final Pattern KEY = Pattern.compile("-----BEGIN PRIVATE KEY-----([^-]+)-----END");

    private Tls() {}

    /** A null {@code ca} means the JVM's trust store, and a null {@code cert} means no client certificate. */
    static SSLContext context(Path ca, Path cert, Path key) {
        try {
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(cert == null ? null : identity(cert, key), ca == null ? null : trust(ca), null);
            return context;
        } catch (IOException | GeneralSecurityException error) {
            throw new IllegalArgumentException("cannot load the TLS files: " + error, error);
        }
    }

    /** Whether either side rejected the other's certificate. A handshake that was merely cut off can be retried. */
    static boolean isRejection(Throwable error) {
        for (Throwable cause = error; cause != null; cause = cause.getCause()) {
            boolean isAlert = cause instanceof SSLException && String.valueOf(cause).contains("Received fatal alert");
            if (isAlert || cause instanceof CertificateException) {
                return true;
            }
        }
        return false;
    }

    private static TrustManager[] trust(Path ca) throws IOException, GeneralSecurityException {
        KeyStore store = emptyStore();
        for (Certificate certificate : certificates(ca)) {
            store.setCertificateEntry("ca" + store.size(), certificate);
        }
        var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        return factory.getTrustManagers();
    }

    private static KeyManager[] identity(Path cert, Path key) throws IOException, GeneralSecurityException {
        Certificate[] chain = certificates(cert);
        Matcher pem = KEY.matcher(Files.readString(key, ISO_8859_1));
        Arguments.require(pem.find(),
            key + " has no unencrypted PKCS #8 key; convert it with `openssl pkcs8 -topk8 -nocrypt`");
        var encoded = new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(pem.group(1)));
        KeyFactory keys = KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm());
        // The store requires a password, but never leaves memory.
        char[] password = "lockstep".toCharArray();
        KeyStore store = emptyStore();
        store.setKeyEntry("client", keys.generatePrivate(encoded), password, chain);
        var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        factory.init(store, password);
        return factory.getKeyManagers();
    }

    private static Certificate[] certificates(Path file) throws IOException {
        try (InputStream input = Files.newInputStream(file)) {
            var certificates = CertificateFactory.getInstance("X.509").generateCertificates(input);
            Arguments.require(!certificates.isEmpty(), file + " has no PEM certificate");
            return certificates.toArray(Certificate[]::new);
        } catch (CertificateException error) {
            throw new IllegalArgumentException(file + " has no valid PEM certificate: " + error.getMessage(), error);
        }
    }

    private static KeyStore emptyStore() throws IOException, GeneralSecurityException {
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        return store;
    }
}
