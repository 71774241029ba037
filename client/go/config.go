// The client's settings, and their defaults from the environment.

package lockstep

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
	"unicode/utf8"
)

const defaultProxy = "127.0.0.1:7410"

// wellFormedToken matches the tokens of "lockstep token create".
var wellFormedToken = regexp.MustCompile(`^lst_[0-9a-f]{64}$`)

// wellFormedClusterID also matches the id of all zeros, which no cluster has.
var wellFormedClusterID = regexp.MustCompile(`^[0-9a-fA-F]{32}$`)

// hostName matches the characters of a host's name. url.Parse also allows quotes and other punctuation.
var hostName = regexp.MustCompile(`^[\w.-]+$`)

// Config has the settings of a [Client]. An empty field takes its value from the environment variable that it names.
// A relative path refers to the working directory at the time of [New]. A file can have up to 4 MiB.
type Config struct {
	// Proxies lists addresses as host:port or as URLs. The client uses one IP address at a time. If that fails, it moves
	// to the next, and resolves the name again. The default is LOCKSTEP_PROXY (comma-separated), or 127.0.0.1:7410.
	Proxies []string
	// KeepProxyOrder makes the client try its proxies in the given order, and a name's addresses in the resolver's.
	// Otherwise it shuffles both, so that a fleet spreads over them. The default is LOCKSTEP_KEEP_PROXY_ORDER, which is
	// "true" or "false".
	KeepProxyOrder bool
	// ClusterID makes proxies of other clusters refuse the client's calls, which then try the next proxy. It has 32
	// hexadecimal digits, as in "lockstep status --json". The default is LOCKSTEP_CLUSTER_ID.
	ClusterID string
	// TTL is how long locks last after the client has crashed or lost contact, from 1 s to 60 s. The default is 10 s.
	// The cluster frees them after a further tenth of the TTL, but at most 1 s.
	TTL time.Duration
	// CallTimeout is how long a call that does not wait for a lock retries during an outage, unless its context ends
	// first. It applies to [Try], reads, [Lock.SetValue], and renewing or resuming a lease. The default is 10 s.
	CallTimeout time.Duration
	// ClientID is the label of up to 128 bytes of UTF-8 that others see on this client's locks. The default is HOST/PID.
	ClientID string
	// Logger receives warnings about lost, discarded and nested locks, and at most one about retries every 10 s. The
	// default is [slog.Default]. The client calls it in the background, and drops warnings if it stays blocked.
	Logger *slog.Logger
	// Listener receives wait times, hold times, losses and retries.
	Listener Listener

	// CAFile has the trusted CAs in PEM format, and enables TLS. The default is LOCKSTEP_TLS_CA.
	//
	// Each new connection reads the three TLS files again. While they are unusable, their previous contents apply. If
	// the cluster rejects the credentials and the files have changed, the client reconnects.
	CAFile string
	// CertFile and KeyFile have the client certificate in PEM format. The defaults are LOCKSTEP_TLS_CERT and
	// LOCKSTEP_TLS_KEY.
	CertFile, KeyFile string
	// TLS enables TLS with custom settings, instead of the three files.
	TLS *tls.Config

	// Token is a bearer token. It needs TLS, except on loopback. Surrounding whitespace and a byte-order mark are ignored.
	// The default is LOCKSTEP_AUTH_TOKEN, unless a token file is set. [Config.Format] hides it.
	Token string
	// TokenFile has the token instead, and is read for each request. While it is missing or malformed, the previous
	// token applies. The default is LOCKSTEP_TOKEN_FILE.
	TokenFile string

	// IgnoreEnvironment disables all of these environment variables.
	IgnoreEnvironment bool
}

// Format prints the settings with a placeholder for the token. Package fmt cannot call it on an unexported field of
// another struct, so use TokenFile or LOCKSTEP_AUTH_TOKEN if you print such a struct.
func (c Config) Format(state fmt.State, verb rune) {
	// The inner Config has no methods, and gives %#v the same type name.
	type settings Config
	type Config settings
	fmt.Fprintf(state, fmt.FormatString(state, verb), Config(c.redacted()))
}

func (c Config) redacted() Config {
	if c.Token != "" {
		c.Token = "[redacted]"
	}
	return c
}

func (c Config) withDefaults() (Config, error) {
	getenv := os.Getenv
	if c.IgnoreEnvironment {
		getenv = func(string) string { return "" }
	}
	if len(c.Proxies) == 0 {
		c.Proxies = strings.Split(cmp.Or(getenv("LOCKSTEP_PROXY"), defaultProxy), ",")
	}
	switch value := getenv("LOCKSTEP_KEEP_PROXY_ORDER"); value {
	case "", "false":
	case "true":
		c.KeepProxyOrder = true
	default:
		return c, fmt.Errorf("LOCKSTEP_KEEP_PROXY_ORDER must be true or false, got %q", value)
	}
	c.ClusterID = cmp.Or(c.ClusterID, getenv("LOCKSTEP_CLUSTER_ID"))
	if c.TLS == nil {
		c.CAFile = cmp.Or(c.CAFile, getenv("LOCKSTEP_TLS_CA"))
		c.CertFile = cmp.Or(c.CertFile, getenv("LOCKSTEP_TLS_CERT"))
		c.KeyFile = cmp.Or(c.KeyFile, getenv("LOCKSTEP_TLS_KEY"))
	}
	if c.Token == "" && c.TokenFile == "" {
		c.TokenFile = getenv("LOCKSTEP_TOKEN_FILE")
		if c.TokenFile == "" {
			c.Token = getenv("LOCKSTEP_AUTH_TOKEN")
		}
	}
	for _, path := range []*string{&c.CAFile, &c.CertFile, &c.KeyFile, &c.TokenFile} {
		absolute, err := absolutePath(*path)
		if err != nil {
			return c, fmt.Errorf("cannot find the working directory for a relative path: %w", err)
		}
		*path = absolute
	}
	host, _ := os.Hostname()
	c.ClientID = cmp.Or(c.ClientID, fmt.Sprintf("%.100s/%d", host, os.Getpid()))
	c.TTL = cmp.Or(c.TTL, 10*time.Second)
	c.CallTimeout = cmp.Or(c.CallTimeout, 10*time.Second)
	c.Logger = cmp.Or(c.Logger, slog.Default())
	return c, nil
}

// absolutePath keeps a path's meaning if the working directory changes. It resolves no symbolic link, because a rotation
// may swap one, and keeps "..", whose meaning depends on the links before it.
func absolutePath(path string) (string, error) {
	if path == "" || filepath.IsAbs(path) {
		return path, nil
	}
	if runtime.GOOS == "windows" {
		// Windows itself removes "..", and has paths that are relative to a drive.
		return filepath.Abs(path)
	}
	// os.Getwd may return $PWD, whose links can later lead to another directory.
	directory, err := syscall.Getwd()
	return directory + "/" + path, err
}

func (c Config) validate() error {
	switch {
	case strings.ContainsAny(strings.Join(c.Proxies, ""), "@?"):
		// This precedes the errors that quote an address.
		return errors.New("a proxy address must have no user name, password or query; use a token or a client certificate")
	case c.ClusterID != "" && (!wellFormedClusterID.MatchString(c.ClusterID) || strings.Trim(c.ClusterID, "0") == ""):
		return errors.New("Config.ClusterID or LOCKSTEP_CLUSTER_ID: " +
			"expected a cluster id of 32 hexadecimal digits, as in `lockstep status --json`")
	case c.CallTimeout < 0:
		return fmt.Errorf("CallTimeout must be positive, got %v", c.CallTimeout)
	case len(c.ClientID) > 128:
		return fmt.Errorf("ClientID must have at most 128 bytes, got %d", len(c.ClientID))
	case !utf8.ValidString(c.ClientID):
		return fmt.Errorf("ClientID must be UTF-8, got %q", c.ClientID)
	case c.TLS != nil && c.hasTLSFiles():
		return errors.New("set either TLS, or CAFile, CertFile and KeyFile")
	case (c.CertFile == "") != (c.KeyFile == ""):
		return errors.New("set both the client certificate and its key, or neither")
	case c.Token != "" && c.TokenFile != "":
		return errors.New("set either a token or a token file")
	}
	return checkRange("TTL", c.TTL, time.Second, time.Minute)
}

func (c Config) hasTLSFiles() bool {
	return c.CAFile != "" || c.CertFile != ""
}

// tlsAdvice names the settings to fix after a TLS failure.
func (c Config) tlsAdvice() string {
	if c.TLS == nil && c.CAFile == "" {
		return "set LOCKSTEP_TLS_CA or Config.CAFile to the cluster's CA certificate"
	}
	return "check the proxy's address, the CA and the client certificate, which needs a DNS or URI subject alternative name (SAN)"
}

// token returns the current bearer token, or "" if none is configured.
func (c Config) token() (string, error) {
	if c.Token == "" && c.TokenFile == "" {
		return "", nil
	}
	token, source := c.Token, "token"
	if c.TokenFile != "" {
		content, err := readFile(c.TokenFile)
		if err != nil {
			return "", fmt.Errorf("cannot read the token file (LOCKSTEP_TOKEN_FILE or Config.TokenFile): %w", err)
		}
		token = string(content)
		source = "token file"
	}
	if token = strings.TrimSpace(strings.TrimPrefix(token, "\uFEFF")); token == "" {
		return "", fmt.Errorf("the %s is empty", source)
	}
	if strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return "", errors.New("the token must be one word of printable ASCII")
	}
	return token, nil
}

// tokenSource returns a function that provides the token for a request.
func (c Config) tokenSource() (func() string, error) {
	var wasWellFormed atomic.Bool
	load := func() (string, error) {
		token, err := c.token()
		if err != nil {
			return "", err
		}
		if wellFormedToken.MatchString(token) {
			wasWellFormed.Store(true)
		} else if wasWellFormed.Load() {
			return "", errors.New("the token is malformed; expected lst_ and 64 hex digits")
		}
		return token, nil
	}
	return newReloader(load, c.Logger, "lockstep: cannot reload the token file; using the previous token")
}

// tlsSource returns a function that provides the settings for a new connection. Those from files resume no sessions, so
// each handshake verifies the server against the current CAs.
func (c Config) tlsSource() (func() *tls.Config, error) {
	if c.TLS != nil {
		own := c.TLS.Clone()
		return own.Clone, nil
	}
	// These are independent, so that a half-replaced key pair does not hide a new CA.
	const warning = "lockstep: cannot reload the TLS files; using the previous "
	roots, err := newReloader(c.loadCAs, c.Logger, warning+"CAs")
	if err != nil {
		return nil, fmt.Errorf("cannot read the CA (LOCKSTEP_TLS_CA or Config.CAFile): %w", err)
	}
	certificate, err := newReloader(c.loadCertificate, c.Logger, warning+"certificate and key")
	if err != nil {
		return nil, fmt.Errorf("cannot load the client certificate or its key: %w", err)
	}
	return func() *tls.Config {
		current := certificate()
		// The pool compares Certificates. With only that field, crypto/tls would withhold a certificate of the wrong CA.
		present := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return current, nil }
		return &tls.Config{RootCAs: roots(), Certificates: []tls.Certificate{*current}, GetClientCertificate: present}
	}, nil
}

// proxyURL returns the base URL for an entry of Proxies.
func (c Config) proxyURL(address string) (*url.URL, error) {
	hasTLS := c.TLS != nil || c.hasTLSFiles()
	text := strings.TrimSpace(address)
	isURL := strings.Contains(text, "://")
	if !isURL && hasTLS {
		text = "https://" + text
	} else if !isURL {
		text = "http://" + text
	}
	u, err := url.Parse(text)
	if err != nil || !isHTTPAddress(u) || (!isURL && u.Port() == "") {
		return nil, fmt.Errorf("a proxy must be HOST:PORT, http://HOST:PORT or https://HOST:PORT, got %q", address)
	}
	if u.Scheme == "http" {
		if hasTLS {
			return nil, fmt.Errorf("TLS is configured, but the proxy %q is plaintext; use https://", address)
		}
		isLoopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
		if !isLoopback && (c.Token != "" || c.TokenFile != "") {
			return nil, fmt.Errorf("cannot send a token to %q in plaintext; set a CA, or use https://", address)
		}
	}
	return url.Parse(u.Scheme + "://" + u.Host + strings.TrimSuffix(u.EscapedPath(), "/"))
}

// isHTTPAddress reports whether a URL has an HTTP scheme, a possible host and port, and no stray quote.
func isHTTPAddress(u *url.URL) bool {
	_, ipErr := netip.ParseAddr(u.Hostname())
	isHost := ipErr == nil || hostName.MatchString(u.Hostname())
	port, portErr := strconv.ParseUint(u.Port(), 10, 16)
	isPort := u.Port() == "" || portErr == nil && port > 0
	return (u.Scheme == "http" || u.Scheme == "https") && isHost && isPort && !strings.ContainsAny(u.Path, `"'`)
}

func checkRange[T cmp.Ordered](what string, value, lowest, highest T) error {
	if value < lowest || value > highest {
		return fmt.Errorf("%s must be between %v and %v, got %v", what, lowest, highest, value)
	}
	return nil
}
