// Tests of the forms in which settings, files and names reach the client.

package lockstep_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode"

	"lockstep"
)

const fileBytesMax = 4 << 20

func writeFile(t *testing.T, content string) string {
	path := t.TempDir() + "/file"
	expect(t, os.WriteFile(path, []byte(content), 0o600), nil)
	return path
}

func expectInvalid(t *testing.T, err error, text string) {
	t.Helper()
	if !errors.Is(err, lockstep.ErrInvalid) || !strings.Contains(err.Error(), text) {
		t.Errorf("got %q, want ErrInvalid with %s", fmt.Sprint(err), text)
	}
}

// echoAuthorization answers a read with one holder, whose id is the request's Authorization header.
func echoAuthorization(w http.ResponseWriter, r *http.Request) {
	fmt.Fprintf(w, `{"holders":[{"client_id":%q}]}`, r.Header.Get("Authorization"))
}

func startEcho(t *testing.T) string {
	echo := httptest.NewServer(http.HandlerFunc(echoAuthorization))
	t.Cleanup(echo.Close)
	return echo.URL
}

func expectToken(t *testing.T, config lockstep.Config, token string) {
	t.Helper()
	config.Proxies = []string{startEcho(t)}
	client, err := lockstep.New(config)
	expect(t, err, nil)
	defer client.Close()
	if header := must(client.Get(background, "/ls/test/a")).Holders[0].ClientID; header != "Bearer "+token {
		t.Errorf("got the header %q, want the token %q", header, token)
	}
}

func TestTokenIsTrimmed(t *testing.T) {
	for _, text := range []string{"secret\n", "secret\r\n", " secret ", "\uFEFFsecret", "\uFEFF secret\r\n"} {
		t.Run(strconv.Quote(text), func(t *testing.T) {
			expectToken(t, lockstep.Config{TokenFile: writeFile(t, text)}, "secret")
			expectToken(t, lockstep.Config{Token: text}, "secret")
			t.Setenv("LOCKSTEP_AUTH_TOKEN", text)
			expectToken(t, lockstep.Config{}, "secret")
		})
	}
}

func TestBlankTokenIsRefused(t *testing.T) {
	expectInvalid(t, errorOf(lockstep.New(lockstep.Config{Token: "\n"})), "is empty")
	expectInvalid(t, errorOf(lockstep.New(lockstep.Config{TokenFile: writeFile(t, "\uFEFF\r\n")})), "is empty")
}

func TestTokenFileVariableWinsUnlessItIsEmpty(t *testing.T) {
	t.Setenv("LOCKSTEP_AUTH_TOKEN", "variable")
	t.Setenv("LOCKSTEP_TOKEN_FILE", writeFile(t, "file"))
	expectToken(t, lockstep.Config{}, "file")
	expectToken(t, lockstep.Config{Token: "field"}, "field")
	t.Setenv("LOCKSTEP_TOKEN_FILE", "")
	expectToken(t, lockstep.Config{}, "variable")
}

func TestTokenFileMayBeAPipe(t *testing.T) {
	reader, writer, err := os.Pipe()
	expect(t, err, nil)
	defer reader.Close()
	must(writer.WriteString("secret\n"))
	writer.Close()
	logger, _ := logOf("")
	expectToken(t, lockstep.Config{TokenFile: fmt.Sprint("/dev/fd/", reader.Fd()), Logger: logger}, "secret")
}

func TestFileIsReadOnlyUpToItsLimit(t *testing.T) {
	full := "secret" + strings.Repeat("\n", fileBytesMax-len("secret"))
	expectToken(t, lockstep.Config{TokenFile: writeFile(t, full)}, "secret")
	for _, path := range []string{writeFile(t, full+"\n"), "/dev/zero"} {
		for _, config := range []lockstep.Config{
			{TokenFile: path},
			{CAFile: path},
			{CertFile: path, KeyFile: "go.mod"},
			{CertFile: "go.mod", KeyFile: path},
		} {
			expectInvalid(t, errorOf(lockstep.New(config)), "larger than 4 MiB")
		}
		if t.Failed() {
			return // Without a limit, the endless file would use up the memory.
		}
	}
}

func TestTokenFileThatGrowsTooLargeIsNotReloaded(t *testing.T) {
	path := writeFile(t, "first")
	logger, lines := logOf("larger than 4 MiB")
	client := open(t, lockstep.Config{Proxies: []string{startEcho(t)}, TokenFile: path, Logger: logger})
	expect(t, os.WriteFile(path, []byte("second"+strings.Repeat("\n", fileBytesMax)), 0o600), nil)
	if header := must(client.Get(background, "/ls/test/a")).Holders[0].ClientID; header != "Bearer first" {
		t.Fatalf("got the header %q, want the previous token", header)
	}
	receive(t, lines)
}

// issue returns a CA's or a loopback server's certificate, with its chain. Without an issuer, it is self-signed.
func issue(name string, isCA bool, issuer *tls.Certificate) *tls.Certificate {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: name},
		NotAfter:              time.Now().Add(time.Hour),
		IsCA:                  isCA,
		BasicConstraintsValid: true,
		IPAddresses:           []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	der := must(x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey))
	chain := append([][]byte{der}, issuer.Certificate...)
	return &tls.Certificate{Certificate: chain, PrivateKey: key, Leaf: must(x509.ParseCertificate(der))}
}

func TestIntermediateCAIsATrustAnchorOnlyForItsOwnCertificates(t *testing.T) {
	t.Parallel()
	root := issue("root", true, nil)
	trusted := issue("trusted", true, root)
	ca := writeFile(t, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: trusted.Leaf.Raw})))
	for issuer, want := range map[*tls.Certificate]error{
		trusted:                      nil,
		issue("sibling", true, root): lockstep.ErrDenied,
		root:                         lockstep.ErrDenied,
	} {
		proxy := httptest.NewUnstartedServer(http.HandlerFunc(echoAuthorization))
		proxy.TLS = &tls.Config{Certificates: []tls.Certificate{*issue("proxy", false, issuer)}}
		proxy.Config.ErrorLog = log.New(io.Discard, "", 0)
		proxy.StartTLS()
		t.Cleanup(proxy.Close)
		client := open(t, lockstep.Config{Proxies: []string{proxy.URL}, CAFile: ca})
		expect(t, errorOf(client.Get(background, "/ls/test/a")), want)
	}
}

func TestWhitespaceAroundAProxyIsIgnored(t *testing.T) {
	t.Setenv("LOCKSTEP_PROXY", " "+server.Proxy+" ,\t"+server.Proxy+"\r\n")
	expect(t, errorOf(open(t, lockstep.Config{}).Get(background, "/ls/test/a")), nil)
}

func TestProxyMustBeAnAddress(t *testing.T) {
	create := func(address string) error {
		client, err := lockstep.New(lockstep.Config{Proxies: []string{address}})
		if err == nil {
			client.Close()
		}
		return err
	}
	for _, address := range []string{
		`"a:1"`, `'a:1'`, `"a:1`, `'a':1`, `“a”:1`, `"http://a:1"`, `http://a"`, `http://a:1/"`,
		"a", "a:", "a:0", "a:65536", "a;b:1", "PROXY=a:1", "a\rb:1", "",
	} {
		expectInvalid(t, create(address), strconv.Quote(address))
	}
	for _, address := range []string{"a-b_c.example.:65535", "[::1]:1", "https://a", "http://a:1/path/"} {
		expect(t, create(address), nil)
	}
}

func TestTextThatIsNotUTF8IsRefused(t *testing.T) {
	client, name := setUp(t)
	const latin1 = "M\xfcller"
	for _, err := range []error{
		errorOf(lockstep.New(lockstep.Config{ClientID: latin1})),
		errorOf(client.Acquire(background, name+latin1)),
		errorOf(client.Check(background, name, 1, latin1)),
		errorOf(client.ResumeLease(background, name, latin1)),
	} {
		expectInvalid(t, err, "UTF-8")
	}
}

func TestErrorsEscapeControlCharacters(t *testing.T) {
	client, prefix := setUp(t)
	const text = "a\n\x1b[31m"
	set := must(client.AcquireAll(background, []string{prefix}))
	defer set.Release(background)
	create := func(config lockstep.Config) error { return errorOf(lockstep.New(config)) }
	ca := t.TempDir() + "/" + text
	expect(t, os.WriteFile(ca, nil, 0o600), nil)
	failures := []error{
		create(lockstep.Config{CAFile: ca}),
		create(lockstep.Config{Proxies: []string{"http://a:1\r"}, TLS: &tls.Config{}}),
		create(lockstep.Config{Proxies: []string{"a:1\r"}, Token: "secret"}),
		errorOf(client.Check(background, prefix, 1, text)),
		errorOf(client.ResumeLease(background, prefix, text)),
	}
	// The client refuses the first name, and the cluster the others.
	for _, name := range []string{text, prefix + "/" + text, "/ls/" + text + "/a"} {
		failures = append(failures,
			errorOf(client.Acquire(background, name)),
			errorOf(client.AcquireAll(background, []string{name})),
			errorOf(client.AcquireLease(background, name, time.Second)),
			errorOf(client.Get(background, name)),
			errorOf(set.FenceOf(name)),
			client.Partitions(background, name, 1, lockstep.WorkerConfig{}, nil),
		)
		for _, err := range client.WatchPrefix(background, name) {
			failures = append(failures, err)
			break
		}
	}
	for i, err := range failures {
		if err == nil || strings.ContainsFunc(err.Error(), unicode.IsControl) {
			t.Errorf("call %d: got %q, want an error without control characters", i, fmt.Sprint(err))
		}
	}
}
