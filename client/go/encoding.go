// The JSON body of a request. Acquires and releases are frequent, so their fields need no map and no reflection.

package lockstep

import (
	"encoding/json"
	"strconv"
	"strings"
)

// fields has the other members of a body.
type fields map[string]any

// set adds a member to the body.
func (r *request) set(name string, value any) {
	if r.body == nil {
		r.body = fields{}
	}
	r.body[name] = value
}

// appendTo encodes the request just before a send. An acquire gets its request id only then, so that one that is
// abandoned earlier skips none.
func (r *request) appendTo(out []byte) []byte {
	if r.id == 0 && r.place != nil {
		r.id = r.place.window.lastRequestID.Add(1)
	}
	o := append(object(out), '{')
	if r.session != "" {
		o = o.text("session", r.session)
	}
	if r.id != 0 {
		o = o.number("request_id", r.id)
	}
	if r.mode != "" {
		o = o.text("name", r.name).text("mode", r.mode).number("wait_ms", uint64(toMillis(r.waitUntil.remaining())))
	} else if r.method == methodRelease {
		o = o.text("name", r.name).number("token", r.token)
	}
	for name, value := range r.body {
		o = o.value(name, value)
	}
	return append(o, '}')
}

// An object is a buffer that ends within a JSON object. Its methods append a member.
type object []byte

func (o object) key(name string) object {
	if o[len(o)-1] != '{' {
		o = append(o, ',')
	}
	return append(appendQuoted(o, name), ':')
}

func (o object) number(name string, number uint64) object {
	return strconv.AppendUint(o.key(name), number, 10)
}

func (o object) text(name, text string) object {
	if strings.ContainsFunc(text, needsEscape) {
		return o.value(name, text)
	}
	return appendQuoted(o.key(name), text)
}

func (o object) value(name string, value any) object {
	// The values are integers, booleans, strings, bytes and maps of those, which cannot fail.
	encoded, _ := json.Marshal(value)
	return append(o.key(name), encoded...)
}

func needsEscape(r rune) bool { return r < ' ' || r > '~' || r == '"' || r == '\\' }

func appendQuoted(out []byte, text string) []byte {
	return append(append(append(out, '"'), text...), '"')
}
