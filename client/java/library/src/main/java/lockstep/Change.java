package lockstep;

import com.google.gson.JsonObject;
import java.util.Arrays;
import java.util.Optional;

/**
 * A change to a hold. Exactly one of {@code held} and {@code ended} is present.
 *
 * @param name the lock
 * @param holdId identifies the hold in all of its changes
 * @param held the holder, if it was granted the lock or changed its value
 * @param ended the reason, if the hold ended
 */
public record Change(String name, String holdId, Optional<Holder> held, Optional<EndReason> ended) {
    /** Why a hold ended. */
    public enum EndReason {
        /** The holder released it. */
        RELEASED,
        /** The holder cancelled its acquire. */
        CANCELLED,
        /** Its session or lease expired. */
        EXPIRED,
        /** Its session was closed. */
        CLOSED,
        /** An operator revoked it. */
        REVOKED,
        /** It reached its max-hold. */
        MAX_HOLD,
        /** A reason that is newer than this library. */
        UNKNOWN;

        private static EndReason parse(String text) {
            return Arrays.stream(values()).filter(reason -> text.equals("END_REASON_" + reason)).findAny()
                .orElse(UNKNOWN);
        }
    }

    static Change parse(Reply change) {
        boolean isHeld = change.body().get("held") instanceof JsonObject;
        Reply hold = change.object(isHeld ? "held" : "ended");
        String id = hold.text("session_id") + "/" + hold.text("request_id");
        if (isHeld) {
            return new Change(change.text("name"), id, Optional.of(Holder.parse(hold)), Optional.empty());
        }
        return new Change(change.text("name"), id, Optional.empty(), Optional.of(EndReason.parse(hold.text("reason"))));
    }
}
