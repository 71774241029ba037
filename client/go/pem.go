// Certificates and keys in PEM files.

package lockstep

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"strings"
)

// pemRepairs handles files that an editor has given a byte-order mark, or that were concatenated without a newline.
var pemRepairs = strings.NewReplacer("-----\uFEFF", "-----\n", "\uFEFF", "", "----------BEGIN", "-----\n-----BEGIN")

// readPEM returns a file's content in the form that the standard library accepts. It rejects an unreadable
// certificate, which that library would skip.
func readPEM(path string) ([]byte, error) {
	raw, err := readFile(path)
	if err != nil {
		return nil, err
	}
	content := []byte(pemRepairs.Replace(string(raw)))
	count := 0
	for block, rest := pem.Decode(content); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			continue
		}
		count++
		if _, err := x509.ParseCertificate(block.Bytes); err != nil {
			return nil, fmt.Errorf("%q has an unreadable certificate: %w", path, err)
		}
	}
	if count < bytes.Count(content, []byte("-----BEGIN CERTIFICATE-----")) {
		return nil, fmt.Errorf("%q has an unreadable certificate: its PEM encoding is damaged", path)
	}
	return content, nil
}

// loadCAs returns nil, which selects the system's roots, only if no file is configured.
func (c Config) loadCAs() (*x509.CertPool, error) {
	if c.CAFile == "" {
		return nil, nil
	}
	content, err := readPEM(c.CAFile)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(content) {
		return nil, fmt.Errorf("%q has no PEM certificate", c.CAFile)
	}
	return pool, nil
}

// loadCertificate returns an empty certificate, which is not sent, if none is configured.
func (c Config) loadCertificate() (*tls.Certificate, error) {
	if c.CertFile == "" {
		return &tls.Certificate{}, nil
	}
	chain, err := readPEM(c.CertFile)
	if err != nil {
		return nil, fmt.Errorf("LOCKSTEP_TLS_CERT or Config.CertFile: %w", err)
	}
	key, err := readPEM(c.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("LOCKSTEP_TLS_KEY or Config.KeyFile: %w", err)
	}
	certificate, err := tls.X509KeyPair(chain, key)
	return &certificate, err
}
