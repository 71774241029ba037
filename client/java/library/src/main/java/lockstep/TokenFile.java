package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.lang.System.Logger.Level;
import java.nio.file.Path;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import java.util.regex.Pattern;

/** A bearer token that is read for each request, so that it can rotate. A broken file keeps the previous token. */
final class TokenFile implements Supplier<String> {
    /** The form of the tokens from {@code lockstep token create}. */
    private static final Pattern WELL_FORMED = Pattern.compile("lst_[0-9a-f]{64}");
    /** In the POSIX locale, the JVM decodes each of the mark's three bytes in a variable as U+FFFD. */
    private static final Pattern BYTE_ORDER_MARK = Pattern.compile("^(\ufeff|\ufffd{3})");

    private final Path path;
    private final String source;
    private final AtomicBoolean isBroken = new AtomicBoolean();
    private volatile String token;

    TokenFile(Path path) {
        this.path = path.toAbsolutePath();
        this.source = "the token in " + Arguments.quote(this.path);
        this.token = read();
    }

    /** Returns the trimmed token. The error omits the token, unlike the one for an invalid HTTP header. */
    static String validate(String text, String source) {
        String token = BYTE_ORDER_MARK.matcher(text).replaceFirst("").strip();
        Arguments.require(token.matches("[!-~]+"), source + " must be one word of printable ASCII");
        return token;
    }

    @Override
    public String get() {
        try {
            reload();
            isBroken.set(false);
        } catch (IllegalArgumentException error) {
            Log.add(isBroken.getAndSet(true) ? Level.DEBUG : Level.WARNING,
                "cannot reload the token file; using the previous token: " + error.getMessage());
        }
        return token;
    }

    private void reload() {
        String next = read();
        if (!next.equals(token) && isWellFormed(token)) {
            Arguments.require(isWellFormed(next), source + " must be lst_ and 64 hex digits");
        }
        token = next;
    }

    private static boolean isWellFormed(String token) {
        return WELL_FORMED.matcher(token).matches();
    }

    private String read() {
        String text = new String(Arguments.file("the token file (LOCKSTEP_TOKEN_FILE)", path), UTF_8);
        return validate(text, source);
    }
}
