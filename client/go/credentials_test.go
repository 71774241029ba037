// Tests of wrong and rotating credentials.

package lockstep_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

// command returns a lockstep command that runs in a directory.
func command(directory, arguments string) *exec.Cmd {
	binary := must(exec.LookPath(cmp.Or(os.Getenv("LOCKSTEP_BINARY"), "lockstep")))
	command := exec.Command(must(filepath.Abs(binary)), strings.Fields(arguments)...)
	command.Dir = directory
	command.Stderr = os.Stderr
	return command
}

func TestOnlyCredentialsThatHaveWorkedAreRetried(t *testing.T) {
	t.Parallel()
	const name = "/ls/test/rotation"
	server, directory := locksteptest.New(t), t.TempDir()
	write := func(file, content string) {
		expect(t, os.WriteFile(filepath.Join(directory, file), []byte(content), 0o600), nil)
	}
	hash := strings.TrimSpace(string(must(command(directory, "token create good").Output())))
	must(command(directory, "token create unknown").Output())
	good, unknown := must(os.ReadFile(directory+"/good")), must(os.ReadFile(directory+"/unknown"))
	write("policy.toml", fmt.Sprintf(`principals.anonymous = {}
		principals."token:app" = { tokens = [%q], cluster_admin = true }
		namespaces.test.lock = ["anonymous", "token:app"]`, hash))
	must(command(directory, "policy apply policy.toml --token-file good --endpoints "+server.Endpoints).Output())

	write("token", string(unknown))
	config := server.Config()
	config.TokenFile = filepath.Join(directory, "token")
	client := must(lockstep.New(config))
	defer client.Close()
	lead := func() error {
		return client.Lead(background, name, "a", func(context.Context, *lockstep.Lock) error { return nil })
	}
	expect(t, receive(t, start(lead)), lockstep.ErrDenied)

	write("token", string(good))
	lock := must(server.Client(t).AcquireLease(background, name, time.Minute))
	standby := start(lead)
	server.WaitFor(t, name, 1, 1)
	write("token", "")
	time.Sleep(config.TTL / 2)
	// This outlasts the session, so the standby must open another.
	write("token", string(unknown))
	time.Sleep(config.TTL)
	write("token", string(good))
	expect(t, lock.Release(background), nil)
	expect(t, receive(t, standby), nil)
	expect(t, receive(t, start(func() error { return errorOf(client.Acquire(background, "/ls/other/a")) })), lockstep.ErrDenied)

	write("token", string(unknown))
	standby = start(lead)
	time.Sleep(time.Second)
	client.EndRotationGrace()
	expect(t, receive(t, standby), lockstep.ErrDenied)
}

func TestMissingCANamesTheSetting(t *testing.T) {
	t.Parallel()
	address := startSecured(t).Proxies[0]
	for _, scheme := range []string{"", "https://"} {
		client := connect(t, scheme+address)
		err := receive(t, start(func() error { return errorOf(client.Acquire(background, "/ls/test/a")) }))
		expect(t, err, lockstep.ErrDenied)
		if !strings.Contains(err.Error(), "set LOCKSTEP_TLS_CA") {
			t.Errorf("got %v, want the name of the setting", err)
		}
	}
}

func TestRejectedClientCertificateIsDenied(t *testing.T) {
	t.Parallel()
	config, directory := startSecured(t), t.TempDir()
	must(command(directory, "cert ca other").Output())
	must(command(directory, "cert client app").Output())
	config.CertFile = directory + "/certs/app.crt"
	config.KeyFile = directory + "/certs/app.key"
	expect(t, receive(t, start(func() error { return errorOf(open(t, config).Acquire(background, "/ls/test/a")) })), lockstep.ErrDenied)
}

func TestClientCertificateWithoutAnAlternativeNameGetsAHint(t *testing.T) {
	t.Parallel()
	config := startSecured(t)
	ca := must(tls.LoadX509KeyPair(config.CAFile, filepath.Join(filepath.Dir(config.CAFile), "ca.key")))
	app := must(tls.LoadX509KeyPair(config.CertFile, config.KeyFile)).Leaf
	app.URIs = nil
	app.DNSNames = nil
	signed := must(x509.CreateCertificate(rand.Reader, app, ca.Leaf, app.PublicKey, ca.PrivateKey))
	expect(t, os.WriteFile(config.CertFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed}), 0o600), nil)
	err := receive(t, start(func() error { return errorOf(open(t, config).Acquire(background, "/ls/test/a")) }))
	expect(t, err, lockstep.ErrDenied)
	expectText(t, err, "subject alternative name")
}

func TestBundleWithAnUnreadableCertificateIsRejected(t *testing.T) {
	t.Parallel()
	directory := t.TempDir()
	must(command(directory, "cert ca test").Output())
	good := string(must(os.ReadFile(directory + "/certs/ca.crt")))
	for _, body := range []string{"AAAA", "not base64!"} {
		bundle := good + "-----BEGIN CERTIFICATE-----\n" + body + "\n-----END CERTIFICATE-----\n"
		expect(t, os.WriteFile(directory+"/bundle", []byte(bundle), 0o600), nil)
		expect(t, errorOf(lockstep.New(lockstep.Config{CAFile: directory + "/bundle", IgnoreEnvironment: true})), lockstep.ErrInvalid)
	}
}
