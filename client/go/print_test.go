// Tests that printed settings and clients do not show the bearer token.

package lockstep_test

import (
	"encoding/hex"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"lockstep"
)

const printedToken = "lst_secret"

func expectNoToken(t *testing.T, what, text string) {
	t.Helper()
	for _, form := range []string{printedToken, hex.EncodeToString([]byte(printedToken))} {
		if strings.Contains(strings.ToLower(text), form) {
			t.Errorf("%s shows the token: %s", what, text)
		}
	}
}

func TestPrintingHidesTheToken(t *testing.T) {
	t.Parallel()
	config := lockstep.Config{Token: printedToken, IgnoreEnvironment: true}
	client := must(lockstep.New(config))
	defer client.Close()
	values := []any{
		config,
		&config,
		[]lockstep.Config{config},
		struct{ Locks lockstep.Config }{config},
		struct{ Locks *lockstep.Config }{&config},
		struct{ lockstep.Config }{config},
		client,
		struct{ client *lockstep.Client }{client},
	}
	for _, value := range values {
		// fmt calls no method for %p and %w, and go vet rejects both for a Config.
		for _, verb := range "vTtbcdoOqxXUeEfFgGs" {
			for _, flag := range []string{"", "+", "#"} {
				format := "%" + flag + string(verb)
				expectNoToken(t, fmt.Sprintf("%s of %T", format, value), fmt.Sprintf(format, value))
			}
		}
		var log strings.Builder
		slog.New(slog.NewTextHandler(&log, nil)).Info("starting", "value", value)
		slog.New(slog.NewJSONHandler(&log, nil)).Info("starting", "value", value)
		expectNoToken(t, fmt.Sprintf("the log of %T", value), log.String())
	}
}

func TestPrintedConfigShowsTheOtherSettings(t *testing.T) {
	t.Parallel()
	for token, shown := range map[string]string{printedToken: `Token:"[redacted]"`, "": `Token:""`} {
		text := fmt.Sprintf("%#v", lockstep.Config{ClientID: "shop", Token: token})
		for _, part := range []string{"lockstep.Config{", `ClientID:"shop"`, shown} {
			if !strings.Contains(text, part) {
				t.Errorf("got %s, want %s in it", text, part)
			}
		}
	}
}
