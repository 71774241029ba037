// Package mtls configures mutual TLS from the flags -ca, -cert and -key.
package mtls

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"os"
)

var (
	caFile   = flag.String("ca", "", "the CA's certificate")
	certFile = flag.String("cert", "", "the clients' certificate")
	keyFile  = flag.String("key", "", "the clients' private key")
)

// Load reads the three files. Call it after [flag.Parse].
func Load() (*tls.Config, error) {
	cert, err := tls.LoadX509KeyPair(*certFile, *keyFile)
	if err != nil {
		return nil, err
	}
	ca, err := os.ReadFile(*caFile)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(ca) {
		return nil, fmt.Errorf("%s has no certificate", *caFile)
	}
	// Go's default, a post-quantum hybrid, would make etcd's handshakes more expensive than Lockstep's.
	curves := []tls.CurveID{tls.X25519}
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{cert}, CurvePreferences: curves}, nil
}
