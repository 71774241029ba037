package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Base64;

/**
 * A hold, as any reader sees it.
 *
 * @param clientId the label of its client
 * @param session the public id of its session or lease
 * @param requestId the number of its acquire in that session, or 0 for a lease
 * @param token the token of its grant
 * @param fence its fence. In an election, it increases with each term
 * @param slot its semaphore slot, or 0
 * @param value the value that it published, decoded as UTF-8
 */
public record Holder(
    String clientId, String session, long requestId, long token, long fence, int slot, String value) {
    static Holder parse(Reply holder) {
        String value = new String(Base64.getDecoder().decode(holder.text("value")), UTF_8);
        return new Holder(holder.text("client_id"), holder.text("session_id"), holder.number("request_id"),
            holder.number("token"), holder.number("fence"), (int) holder.number("slot"), value);
    }
}
