package lockstep;

/**
 * The holder of an election's lock.
 *
 * @param value the value that it published, decoded as UTF-8
 * @param fence its fence, which increases with each term
 * @param clientId the label of its client
 */
public record Leader(String value, long fence, String clientId) {}
