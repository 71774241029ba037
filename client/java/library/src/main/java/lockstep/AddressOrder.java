package lockstep;

import java.net.InetAddress;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;

/** One client's preference among the addresses of a name. It is random, so that a fleet spreads over them. */
final class AddressOrder {
    private final boolean keepsOrder;
    /** Each connection resolves the name again, and an address keeps its rank for as long as the name has it. */
    private final Map<InetAddress, Long> ranks = new HashMap<>();

    AddressOrder(boolean keepsOrder) {
        this.keepsOrder = keepsOrder;
    }

    /** The IP family that the resolver prefers stays first, because the other may be unreachable. Not thread-safe. */
    List<InetAddress> arrange(List<InetAddress> resolved) {
        if (keepsOrder) {
            return resolved;
        }
        ranks.keySet().retainAll(resolved);
        for (InetAddress address : resolved) {
            ranks.putIfAbsent(address, ThreadLocalRandom.current().nextLong());
        }
        Class<?> preferred = resolved.get(0).getClass();
        Comparator<InetAddress> byFamily = Comparator.comparing(address -> address.getClass() != preferred);
        return resolved.stream().sorted(byFamily.thenComparing(ranks::get)).toList();
    }
}
