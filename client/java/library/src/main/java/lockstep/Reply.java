package lockstep;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import java.util.List;
import java.util.stream.StreamSupport;

/**
 * A message from a proxy or a balancer.
 *
 * @param body null unless {@code raw} is a JSON object
 * @param sent the time just before its request was sent
 */
record Reply(int status, String raw, JsonObject body, Validity sent) {
    static Reply parse(int status, String raw, Validity sent) {
        try {
            return new Reply(status, raw, JsonParser.parseString(raw) instanceof JsonObject json ? json : null, sent);
        } catch (JsonParseException notJson) {
            return new Reply(status, raw, null, sent);
        }
    }

    /** An error in a stream or a batch carries its own status. */
    Reply withOwnStatus() {
        return isProxyError() && has("status") ? new Reply((int) number("status"), raw, body, sent) : this;
    }

    /** Only such an error says anything about a session or lock. Any other may come from a balancer. */
    boolean isProxyError() {
        return has("reason") && has("detail") && text("reason").matches("[A-Z_]+");
    }

    /** Whether this is a proxy's error with one of these reasons. */
    boolean hasReason(Reason... reasons) {
        return isProxyError() && Reason.parse(text("reason")).isOneOf(reasons);
    }

    /** Whether this is how a proxy's TLS port answers plaintext. */
    boolean demandsTls() {
        return hasReason(Reason.TLS_REQUIRED);
    }

    boolean isRetryable() {
        return status >= 500 || status == 408 || status == 429 || hasReason(Reason.WRONG_CLUSTER);
    }

    /** For a failure: whether another proxy may do better. */
    boolean suggestsAnotherProxy() {
        return !isProxyError() || hasReason(Reason.PROTOCOL, Reason.NO_QUORUM, Reason.SHUTTING_DOWN);
    }

    /** For a failure: whether its request may still have been executed. */
    boolean mayHaveExecuted() {
        return !isProxyError() || hasReason(Reason.PROTOCOL, Reason.OUTCOME_UNKNOWN);
    }

    long retryAfterMs() {
        return isProxyError() && has("retry_after_ms") ? number("retry_after_ms") : 0;
    }

    LockstepException error() {
        if (!isProxyError()) {
            String message = "HTTP status " + status + ", not from a Lockstep proxy";
            return new LockstepException(Reason.PROTOCOL, message, null);
        }
        String advice = status != 401 ? "" : "; set LOCKSTEP_TOKEN_FILE or LOCKSTEP_AUTH_TOKEN to a token that "
            + "the cluster's policy lists, or else LOCKSTEP_TLS_CERT to such a certificate";
        return new LockstepException(text("reason"), text("detail") + advice, null);
    }

    /** The end of a session or hold. It counts from the send, because the reply may have been delayed. */
    Validity validity() {
        return sent.plusMillis(number("waited_ms") + number("valid_ms"));
    }

    Reply object(String field) {
        return part(body.get(field));
    }

    List<Reply> objects(String field) {
        return StreamSupport.stream(body.getAsJsonArray(field).spliterator(), false).map(this::part).toList();
    }

    /** Whether the field is a string, number or boolean. */
    boolean has(String field) {
        return body != null && body.get(field) instanceof JsonPrimitive;
    }

    String text(String field) {
        return body.get(field).getAsString();
    }

    long number(String field) {
        return Long.parseLong(text(field));
    }

    boolean flag(String field) {
        return body.get(field).getAsBoolean();
    }

    private Reply part(JsonElement element) {
        return new Reply(status, raw, element.getAsJsonObject(), sent);
    }
}
