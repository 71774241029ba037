package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonPrimitive;
import java.io.DataInputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.regex.Pattern;

/** Validates arguments before anything is sent, so that a mistake is reported even during an outage. */
final class Arguments {
    private static final Pattern NAME = Pattern.compile("/ls(/[^/\\p{Cc}\\p{Cs}]+){2,}");
    private static final Pattern PREFIX = Pattern.compile("/ls(/[^/\\p{Cc}\\p{Cs}]+)+");
    private static final Pattern UNPRINTABLE = Pattern.compile("[\\p{Cc}\\p{Cs}]");
    private static final int FILE_BYTES_MAX = 4 << 20;

    private Arguments() {}

    static void require(boolean condition, String message) {
        if (!condition) {
            throw new IllegalArgumentException(message);
        }
    }

    /** Quotes a user's text for a message, with escapes for control characters and unpaired surrogates. */
    static String quote(Object text) {
        // JSON escapes only the control characters below U+0020.
        return UNPRINTABLE.matcher(new JsonPrimitive(String.valueOf(text)).toString())
            .replaceAll(match -> "\\\\u%04x".formatted((int) match.group().charAt(0)));
    }

    static String name(String name) {
        return path("a lock name", name, NAME, "have the form /ls/<namespace>/<segment>...");
    }

    static String poolName(String name) {
        return text("the name of a worker pool", name(name), 0, 512 - PartitionRequest.SLOTS.length());
    }

    static int partitionCount(int count) {
        require(1 <= count && count <= 1_000, "the partition count must be from 1 to 1000, got " + count);
        return count;
    }

    static String workerId(String id) {
        require(id.matches("[!-~]{0,255}"), "a worker's id must have at most 255 printable ASCII characters, without spaces");
        return id;
    }

    /** The error omits the text, which may be a secret in the wrong variable. */
    static String clusterId(String setting, String id) {
        require(id.matches("[0-9a-fA-F]{32}") && !id.matches("0+"),
            setting + ": expected a cluster id of 32 hexadecimal digits, as in `lockstep status --json`");
        return id;
    }

    static String prefix(String path) {
        return path("a prefix", path, PREFIX, "be /ls/<namespace> or a path below it");
    }

    static String value(String value) {
        return text("a value", value, 0, 1_024);
    }

    /** The error omits the text, which may be a secret. */
    static String text(String what, String text, int bytesMin, int bytesMax) {
        return sized(what, unicode(what, text), bytesMin, bytesMax);
    }

    /** UTF-8 would replace an unpaired surrogate with {@code ?}, so different texts would become equal. */
    static String unicode(String what, String text) {
        require(UTF_8.newEncoder().canEncode(text), what + " must not have an unpaired surrogate");
        return text;
    }

    /** The error omits the path and the cause, because a secret is easily given in place of its file's name. */
    static byte[] file(String what, Path path) {
        // The wrapper only reads, whereas some JDKs' file streams also seek, which fails on a pipe.
        try (var input = new DataInputStream(Files.newInputStream(path))) {
            byte[] bytes = input.readNBytes(FILE_BYTES_MAX + 1);
            require(bytes.length <= FILE_BYTES_MAX, what + " is larger than 4 MiB");
            return bytes;
        } catch (IOException error) {
            throw new IllegalArgumentException(
                what + " must be the path of a readable file (" + error.getClass().getSimpleName() + ")");
        }
    }

    static Duration leaseTtl(Duration ttl) {
        require(isBetween(ttl, Duration.ofSeconds(1), Duration.ofHours(24)),
            "a lease's TTL must be from 1 s to 24 h, got " + ttl);
        return ttl;
    }

    static boolean isBetween(Duration duration, Duration min, Duration max) {
        return duration.compareTo(min) >= 0 && duration.compareTo(max) <= 0;
    }

    private static String path(String what, String path, Pattern form, String rule) {
        if (!form.matcher(sized(what, path, 0, 512)).matches()) {
            throw new IllegalArgumentException(what + " must " + rule
                + ", without empty segments, control characters or unpaired surrogates, got " + quote(path));
        }
        return path;
    }

    private static String sized(String what, String text, int bytesMin, int bytesMax) {
        int bytes = text.getBytes(UTF_8).length;
        require(bytesMin <= bytes && bytes <= bytesMax,
            what + " must have " + bytesMin + " to " + bytesMax + " bytes, got " + bytes);
        return text;
    }
}
