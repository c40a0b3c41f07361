// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gossip

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/transport/gossip/opinion"
)

// told formats the results of Ask. A member that cannot reach the node is marked with "-", and one that did
// not reply with "?".
func told(words []opinion.Word) string {
	var out []string
	for _, w := range words {
		mark := "-"
		switch {
		case w.Silent:
			mark = "?"
		case w.Reaches:
			mark = ""
		}
		out = append(out, mark+w.Of)
	}
	return strings.Join(out, " ")
}

func TestAsk(t *testing.T) {
	run(t, 4, func(c *cluster, m []*member) {
		ask := func(by, node string) (string, opinion.Verdict) {
			began := time.Now()
			words := m[0].Ask(c.t.Context(), node, by)
			if took := time.Since(began); took > time.Second {
				c.t.Errorf("answered after %v", took)
			}
			if len(words) != 3 || words[0].Of != "a" {
				c.t.Fatalf("a asks of %s: %s", node, told(words))
			}
			return told(words), opinion.Judge(opinion.Case{By: by, Words: words})
		}
		if got, v := ask("a", "d"); v != opinion.Alive || strings.ContainsAny(got, "-?") {
			c.t.Errorf("d is there: %s, %v", got, v)
		}
		c.net.separate("a", "d", true)
		if got, v := ask("a", "d"); v != opinion.Apart || !strings.HasPrefix(got, "-a ") {
			c.t.Errorf("a cable between a and d: %s, %v", got, v)
		}
		if got, v := ask("c", "d"); v != opinion.Alive {
			c.t.Errorf("c blames d and reaches it: %s, %v", got, v)
		}
		c.net.separate("b", "d", true)
		c.net.separate("c", "d", true)
		if got, v := ask("a", "d"); v != opinion.Gone {
			c.t.Errorf("d is cut off: %s, %v", got, v)
		}
		c.net.separate("a", "b", true)
		c.net.separate("a", "c", true)
		if got, v := ask("a", "d"); v != opinion.CutOff || got != "-a ?b ?c" && got != "-a ?c ?b" {
			c.t.Errorf("a is cut off: %s, %v", got, v)
		}
		m[0].stop()
		if words := m[0].Ask(c.t.Context(), "d", "a"); words != nil {
			c.t.Errorf("after the end: %s", told(words))
		}
	})
}

func FuzzParseMessage(f *testing.F) {
	f.Add(message{kind: kindRequest, seq: 7, from: "a", node: "b"}.encode())
	f.Add(message{kind: kindReply, result: resultUnknown, seq: 1 << 60, from: "a"}.encode())
	f.Add([]byte{1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 200, 'a'})
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := parseMessage(b)
		if err == nil && !bytes.Equal(m.encode(), b) {
			t.Fatalf("%+v from %x", m, b)
		}
	})
}
