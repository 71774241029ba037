package lockstep;

import com.google.gson.JsonObject;
import java.time.Duration;

/** A message from a proxy, with its HTTP status and the time just before its request was sent. */
record Reply(int status, JsonObject body, Deadline sent) {
    /** Status 423 is an acquire's ordinary reply without a grant. */
    boolean isError() {
        return status != 200 && status != 423;
    }

    boolean isRetryable() {
        return status >= 500 || status == 408 || status == 429;
    }

    LockstepException error(Proxy proxy) {
        if (body.has("reason") && body.has("detail")) {
            String advice = status != 401 ? "" : "; set LOCKSTEP_TOKEN_FILE or LOCKSTEP_AUTH_TOKEN to a token that "
                + "the cluster's policy lists, or else LOCKSTEP_TLS_CERT to such a certificate";
            return new LockstepException(text("reason"), text("detail") + advice, null);
        }
        // This is how a TLS port answers plaintext.
        if (status == 400 && !proxy.isEncrypted()) {
            return new LockstepException("TLS", proxy.url + " rejected a plaintext request; to enable TLS, set "
                + "LOCKSTEP_TLS_CA to the cluster's ca.crt", null);
        }
        return new LockstepException("PROTOCOL", "HTTP status " + status + ", not from a Lockstep proxy", null);
    }

    /** The end of a session's or lease's validity. It counts from the send, because the reply may have been delayed. */
    Deadline validUntil() {
        return sent.plus(Duration.ofMillis(number("waited_ms") + number("valid_ms")));
    }

    Reply grant() {
        return new Reply(status, body.getAsJsonObject("grant"), sent);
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
}
