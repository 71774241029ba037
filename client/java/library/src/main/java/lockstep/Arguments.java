package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.regex.Pattern;

/** Validates arguments before anything is sent, so that a mistake is reported even during an outage. */
final class Arguments {
    private static final Pattern NAME = Pattern.compile("/ls(/[^/\\p{Cc}\\p{Cs}]+){2,}");
    private static final Pattern PREFIX = Pattern.compile("/ls(/[^/\\p{Cc}\\p{Cs}]+)+");

    private Arguments() {}

    static void require(boolean condition, String message) {
        if (!condition) {
            throw new IllegalArgumentException(message);
        }
    }

    static String name(String name) {
        require(NAME.matcher(text("a lock name", name, 0, 512)).matches(), "a lock name must have the form "
            + "/ls/<namespace>/<segment>..., without empty segments or control characters, got \"" + name + "\"");
        return name;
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

    static String prefix(String path) {
        require(PREFIX.matcher(text("a prefix", path, 0, 512)).matches(), "a prefix must be /ls/<namespace> or a path "
            + "below it, without empty segments or control characters, got \"" + path + "\"");
        return path;
    }

    static String value(String value) {
        require(UTF_8.newEncoder().canEncode(value), "a value must not have an unpaired surrogate");
        return text("a value", value, 0, 1_024);
    }

    /** The error omits the text, which may be a secret. */
    static String text(String what, String text, int bytesMin, int bytesMax) {
        int bytes = text.getBytes(UTF_8).length;
        require(bytesMin <= bytes && bytes <= bytesMax,
            what + " must have " + bytesMin + " to " + bytesMax + " bytes, got " + bytes);
        return text;
    }

    /** The error omits the path and the cause, because a secret is easily given in place of its file's name. */
    static byte[] file(String what, Path path) {
        try {
            return Files.readAllBytes(path);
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
}
