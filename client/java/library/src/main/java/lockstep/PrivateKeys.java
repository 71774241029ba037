package lockstep;

import java.io.ByteArrayOutputStream;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.interfaces.RSAKey;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Arrays;
import java.util.Base64;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import lockstep.TlsFiles.Pem;

/** Reads a private key in the formats that the other libraries accept: PKCS #8, PKCS #1 and SEC 1. */
final class PrivateKeys {
    private static final Pattern KEY = Pattern.compile("-----BEGIN (RSA |EC )?PRIVATE KEY-----([^-]+)-----END");
    // The DER encoding (ITU-T X.690).
    private static final int SEQUENCE = 0x30;
    private static final int OCTET_STRING = 0x04;
    /** Marks a byte that counts the bytes of a length, instead of being the length. */
    private static final int LONG_LENGTH = 0x80;
    private static final byte[] VERSION_ZERO = {2, 1, 0};

    private PrivateKeys() {}

    /** Throws {@link IllegalArgumentException} unless the file has the private half of {@code publicKey}. */
    static PrivateKey parse(Pem file, PublicKey publicKey) throws GeneralSecurityException {
        Matcher pem = KEY.matcher(file.text());
        Arguments.require(pem.find(), file.quotedPath() + " has no unencrypted PEM private key");
        byte[] der = Base64.getMimeDecoder().decode(pem.group(2));
        if (pem.group(1) != null) {
            // The JDK reads only PKCS #8, which wraps the other formats (RFC 5208, section 5).
            der = encode(SEQUENCE, VERSION_ZERO, algorithmOf(publicKey), encode(OCTET_STRING, der));
        }
        PrivateKey key = KeyFactory.getInstance(publicKey.getAlgorithm()).generatePrivate(new PKCS8EncodedKeySpec(der));
        Arguments.require(isPair(key, publicKey), file.quotedPath() + " does not match the client certificate");
        return key;
    }

    /** The JDK cannot derive an elliptic-curve public key, so this verifies a signature instead. */
    private static boolean isPair(PrivateKey privateKey, PublicKey publicKey) throws GeneralSecurityException {
        if (privateKey instanceof RSAKey first && publicKey instanceof RSAKey second) {
            return first.getModulus().equals(second.getModulus());
        }
        String algorithm = publicKey.getAlgorithm();
        Signature signature = Signature.getInstance(algorithm.equals("EC") ? "SHA256withECDSA" : algorithm);
        byte[] message = {0};
        signature.initSign(privateKey);
        signature.update(message);
        byte[] signed = signature.sign();
        signature.initVerify(publicKey);
        signature.update(message);
        return signature.verify(signed);
    }

    /** Returns the AlgorithmIdentifier, which is the first field of a public key, and shorter than 128 bytes. */
    private static byte[] algorithmOf(PublicKey publicKey) {
        byte[] der = publicKey.getEncoded();
        int lengthBytes = Math.max(0, Byte.toUnsignedInt(der[1]) - LONG_LENGTH);
        int start = 2 + lengthBytes;
        return Arrays.copyOfRange(der, start, start + 2 + der[start + 1]);
    }

    /** Encodes a value of less than 64 KiB. */
    private static byte[] encode(int tag, byte[]... parts) {
        int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
        var der = new ByteArrayOutputStream();
        der.write(tag);
        if (length > 0xff) {
            der.write(LONG_LENGTH + 2);
            der.write(length >> 8);
        } else if (length >= LONG_LENGTH) {
            der.write(LONG_LENGTH + 1);
        }
        der.write(length);
        Arrays.stream(parts).forEach(der::writeBytes);
        return der.toByteArray();
    }
}
