package lockstep;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.net.ConnectException;
import java.net.InetAddress;
import javax.net.ssl.SSLException;
import org.junit.jupiter.api.Test;

class PoolTest {
    @Test
    void onlyARefusalAtTheDefaultAddressSuggestsLockstepDev() throws Exception {
        var local = InetAddress.getByName("127.0.0.1");
        var refused = new ConnectException("Connection refused");
        assertEquals("Connection refused; for local development, start a cluster with `lockstep dev`",
            Pool.explain(refused, local, 7410));
        assertEquals("Connection refused", Pool.explain(refused, local, 7411));
        assertEquals("Connection refused", Pool.explain(refused, InetAddress.getByName("127.0.0.2"), 7410));
        assertEquals("Connection timed out", Pool.explain(new ConnectException("Connection timed out"), local, 7410));
        assertEquals("bad record", Pool.explain(new SSLException("bad record"), local, 7410));
    }
}
