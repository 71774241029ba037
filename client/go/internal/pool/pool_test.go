package pool

import (
	"context"
	"net/url"
	"strings"
	"testing"
)

// With only a random start, all clients of a failed proxy would move to the same one.
func TestProxiesComeInEveryOrder(t *testing.T) {
	urls := []*url.URL{{Host: "a"}, {Host: "b"}, {Host: "c"}}
	orders := map[string]bool{}
	for range 1000 {
		proxies := New(context.Background(), urls, Settings{}).proxies
		orders[proxies[0].base+proxies[1].base] = true
	}
	if len(orders) != 6 {
		t.Fatalf("got the orders %v, want all 6", orders)
	}
}

func TestAddressesAreShuffledWithinTheirFamilies(t *testing.T) {
	orders := map[string]bool{}
	for range 1000 {
		orders[strings.Join(shuffleWithinFamilies([]string{"::1", "10.0.0.1", "::2", "10.0.0.2"}), " ")] = true
	}
	if len(orders) != 4 || !orders["::2 ::1 10.0.0.2 10.0.0.1"] {
		t.Fatalf("got the orders %v, want the 4 with IPv6 first", orders)
	}
}
