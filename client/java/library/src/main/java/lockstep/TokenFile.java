package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.lang.System.Logger.Level;
import java.nio.file.Path;
import java.util.function.Supplier;

/** A bearer token that is read for each request, so that it can rotate. A broken file keeps the previous token. */
final class TokenFile implements Supplier<String> {
    private final Path path;
    private volatile String token;

    TokenFile(Path path) {
        this.path = path;
        this.token = read();
    }

    /** The error omits the token, unlike the one for an invalid HTTP header. */
    static String validate(String token, String source) {
        Arguments.require(token.strip().matches("[!-~]+"), source + " must be one word of printable ASCII");
        return token.strip();
    }

    @Override
    public String get() {
        try {
            token = read();
        } catch (IllegalArgumentException error) {
            Log.add(Level.DEBUG, "keeping the previous token: " + error.getMessage());
        }
        return token;
    }

    private String read() {
        String text = new String(Arguments.file("the token file (LOCKSTEP_TOKEN_FILE)", path), UTF_8);
        return validate(text, "the token in " + path);
    }
}
