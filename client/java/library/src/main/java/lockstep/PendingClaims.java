package lockstep;

import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** A session's acquires that have no outcome yet. The session's mutex guards it. */
final class PendingClaims {
    private final Set<Claim> claims = new HashSet<>();
    private final Map<String, Integer> countsByName = new HashMap<>();
    private final Map<String, Integer> unsharedCountsByName = new HashMap<>();

    boolean isEmpty() {
        return claims.isEmpty();
    }

    /** Whether a request would probably wait for one of these. */
    boolean contendWith(LockRequest request) {
        return (request.isShared() ? unsharedCountsByName : countsByName).containsKey(request.name());
    }

    void add(Claim claim) {
        claims.add(claim);
        count(claim.request, 1);
    }

    /** Returns whether the claim was still pending. */
    boolean remove(Claim claim) {
        boolean wasPending = claims.remove(claim);
        if (wasPending) {
            claim.isPending = false;
            count(claim.request, -1);
        }
        return wasPending;
    }

    List<Claim> removeAll() {
        List<Claim> removed = List.copyOf(claims);
        removed.forEach(this::remove);
        return removed;
    }

    private void count(LockRequest request, int change) {
        countsByName.merge(request.name(), change, PendingClaims::sumUnlessZero);
        if (!request.isShared()) {
            unsharedCountsByName.merge(request.name(), change, PendingClaims::sumUnlessZero);
        }
    }

    private static Integer sumUnlessZero(int count, int change) {
        return count + change == 0 ? null : count + change;
    }
}
