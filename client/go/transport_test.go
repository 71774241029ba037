package lockstep

import (
	"net"
	"net/netip"
	"os"
	"syscall"
	"testing"
)

func TestOnlyARefusalAtTheDefaultAddressSuggestsLockstepDev(t *testing.T) {
	for _, test := range []struct {
		address string
		cause   error
		want    string
	}{
		{"127.0.0.1:7410", syscall.ECONNREFUSED, "; for local development, start a cluster with `lockstep dev`"},
		{"127.0.0.1:7410", syscall.ETIMEDOUT, ""},
		{"127.0.0.1:7411", syscall.ECONNREFUSED, ""},
		{"127.0.0.2:7410", syscall.ECONNREFUSED, ""},
	} {
		address := net.TCPAddrFromAddrPort(netip.MustParseAddrPort(test.address))
		err := &net.OpError{Op: "dial", Net: "tcp", Addr: address, Err: os.NewSyscallError("connect", test.cause)}
		if got := devHint(err); got != test.want {
			t.Errorf("%v: got the hint %q, want %q", err, got, test.want)
		}
	}
}
