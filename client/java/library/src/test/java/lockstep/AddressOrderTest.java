package lockstep;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.net.InetAddress;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.junit.jupiter.api.Test;

class AddressOrderTest {
    @Test
    void eachClientShufflesOnceWithinTheFamilies() throws Exception {
        List<InetAddress> resolved = new ArrayList<>();
        for (String address : List.of("::1", "::2", "10.0.0.1", "10.0.0.2")) {
            resolved.add(InetAddress.getByName(address));
        }
        Set<List<InetAddress>> orders = new HashSet<>();
        for (int client = 0; client < 1_000; client++) {
            var order = new AddressOrder(false);
            List<InetAddress> arranged = order.arrange(resolved);
            assertEquals(arranged, order.arrange(resolved));
            assertEquals(Set.copyOf(resolved.subList(0, 2)), Set.copyOf(arranged.subList(0, 2)));
            orders.add(arranged);
        }
        assertEquals(4, orders.size());
    }
}
