package lockstep;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.Arrays;
import java.util.Base64;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import java.util.function.Predicate;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedKeyManager;
import lockstep.TlsFiles.Pem;

/** Builds a TLS context from PEM files, runs handshakes, and explains their failures. */
final class Tls {
    /** The type of a subject alternative name (RFC 5280). */
    private static final int DNS_NAME = 2;
    private static final String CERTIFICATE_START = "-----BEGIN CERTIFICATE-----";
    /** Other alerts, such as a balancer's {@code internal_error}, may be temporary. A wrong key is a decrypt error. */
    private static final Pattern CERTIFICATE_ALERT =
        Pattern.compile("Received fatal alert: (\\w*certificate|unknown_ca|access_denied|decrypt_error)");

    private Tls() {}

    /** A null {@code ca} means the JVM's trust store, and a null {@code cert} means no client certificate. */
    static SSLContext context(Pem ca, Pem cert, Pem key) {
        try {
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(cert == null ? null : identity(cert, key), ca == null ? null : trust(ca), null);
            return context;
        } catch (IOException | GeneralSecurityException error) {
            throw new IllegalArgumentException("cannot load the TLS files: " + error, error);
        }
    }

    /** Verifies the server's certificate chain and its name. */
    static void handshake(SSLSocket socket, String host) throws IOException {
        // The JDK rejects a name with an underscore even if the certificate lists it.
        boolean canJdkCheckName = !host.contains("_");
        SSLParameters parameters = socket.getSSLParameters();
        parameters.setEndpointIdentificationAlgorithm(canJdkCheckName ? "HTTPS" : null);
        socket.setSSLParameters(parameters);
        socket.startHandshake();
        if (!canJdkCheckName) {
            requireDnsName(socket, host, host::equalsIgnoreCase);
        } else if (!Resolver.isIpAddress(host)) {
            // If the certificate has no DNS name, the JDK has matched its common name.
            requireDnsName(socket, host, name -> true);
        }
    }

    /** Says what to correct after a failed handshake. Returns null if a retry may succeed. */
    static String diagnose(Throwable error) {
        for (Throwable cause = error; cause != null; cause = cause.getCause()) {
            String message = cause instanceof SSLException ? String.valueOf(cause.getMessage()) : "";
            if (cause instanceof CertificateException) {
                return "has an untrusted certificate; set LOCKSTEP_TLS_CA to the cluster's ca.crt, and use a host "
                    + "name that the certificate lists";
            } else if (CERTIFICATE_ALERT.matcher(message).find()) {
                return "rejected this client's certificate; set LOCKSTEP_TLS_CERT and LOCKSTEP_TLS_KEY to an unexpired "
                    + "one from the cluster's CA that has a subject alternative name";
            } else if (message.toLowerCase(Locale.ROOT).contains("unrecognized ssl message")) {
                return "does not use TLS; " + Proxy.PORT_HINT + ". If the proxy is meant to use plaintext, unset the "
                    + "LOCKSTEP_TLS_* variables";
            }
        }
        return null;
    }

    private static void requireDnsName(SSLSocket socket, String host, Predicate<String> isMatch) throws SSLException {
        var certificate = (X509Certificate) socket.getSession().getPeerCertificates()[0];
        try {
            Collection<List<?>> names = certificate.getSubjectAlternativeNames();
            boolean isListed = names != null && names.stream()
                .anyMatch(name -> name.get(0).equals(DNS_NAME) && isMatch.test((String) name.get(1)));
            if (!isListed) {
                throw new CertificateException("the certificate does not list " + host);
            }
        } catch (CertificateException error) {
            throw new SSLException(error.getMessage(), error);
        }
    }

    private static TrustManager[] trust(Pem ca) throws IOException, GeneralSecurityException {
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        for (Certificate certificate : certificates(ca)) {
            store.setCertificateEntry("ca" + store.size(), certificate);
        }
        var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        return factory.getTrustManagers();
    }

    private static KeyManager[] identity(Pem cert, Pem key) throws GeneralSecurityException {
        X509Certificate[] chain = certificates(cert);
        return new KeyManager[] {new Identity(chain, PrivateKeys.parse(key, chain[0].getPublicKey()))};
    }

    /** Finds the blocks itself, because the JDK silently skips one that does not start its line. */
    private static X509Certificate[] certificates(Pem pem) {
        String[] blocks = pem.text().split(CERTIFICATE_START, -1);
        Arguments.require(blocks.length > 1, pem.quotedPath() + " has no PEM certificate");
        return Arrays.stream(blocks).skip(1).map(block -> certificate(block, pem.quotedPath()))
            .toArray(X509Certificate[]::new);
    }

    private static X509Certificate certificate(String block, String file) {
        try {
            int end = block.indexOf("-----END CERTIFICATE-----");
            Arguments.require(end >= 0, "it is truncated");
            byte[] der = Base64.getDecoder().decode(block.substring(0, end).replaceAll("\\s", ""));
            var factory = CertificateFactory.getInstance("X.509");
            return (X509Certificate) factory.generateCertificate(new ByteArrayInputStream(der));
        } catch (CertificateException | IllegalArgumentException error) {
            throw new IllegalArgumentException(file + " has an unreadable certificate: " + error.getMessage(), error);
        }
    }

    /**
     * Always presents its certificate. The JDK's key manager withholds one from a CA that the proxy does not list, so
     * the client would silently become anonymous.
     */
    private static final class Identity extends X509ExtendedKeyManager {
        private final X509Certificate[] chain;
        private final PrivateKey key;

        Identity(X509Certificate[] chain, PrivateKey key) {
            this.chain = chain;
            this.key = key;
        }

        @Override
        public String chooseClientAlias(String[] keyTypes, Principal[] issuers, Socket socket) {
            return "client";
        }

        @Override
        public X509Certificate[] getCertificateChain(String alias) {
            return chain;
        }

        @Override
        public PrivateKey getPrivateKey(String alias) {
            return key;
        }

        // A client socket calls none of the following.

        @Override
        public String chooseServerAlias(String keyType, Principal[] issuers, Socket socket) {
            return null;
        }

        @Override
        public String[] getClientAliases(String keyType, Principal[] issuers) {
            return null;
        }

        @Override
        public String[] getServerAliases(String keyType, Principal[] issuers) {
            return null;
        }
    }
}
