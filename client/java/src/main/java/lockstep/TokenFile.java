package lockstep;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.nio.file.Files;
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
        Arguments.require(token.matches("[!-~]+"), source + " must be one word of printable ASCII");
        return token;
    }

    @Override
    public String get() {
        try {
            token = read();
        } catch (IllegalArgumentException error) {
            Background.LOG.log(Level.DEBUG, "keeping the previous token: " + error.getMessage());
        }
        return token;
    }

    private String read() {
        try {
            return validate(Files.readString(path).strip(), "the token in " + path);
        } catch (IOException error) {
            throw new IllegalArgumentException("cannot read the token file: " + error, error);
        }
    }
}
