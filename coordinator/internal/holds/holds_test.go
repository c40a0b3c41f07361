// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package holds

import (
	"fmt"
	"testing"
	"time"
)

func TestHoldsExpire(t *testing.T) {
	start := time.Unix(1000, 0)
	run, reservation := Key{"a", "x", "r"}, Key{"a", "x", ""}
	open := func(h *Table, k Key) { h.Begin(k); h.Admit(k) }
	request := func(h *Table, k Key) { open(h, k); h.Finish(k, start) }
	for name, c := range map[string]struct {
		prepare func(*Table)
		phases  map[string]Phase
		after   time.Duration
		want    string
	}{
		"between two steps":            {func(h *Table) { request(h, run) }, nil, 19 * time.Second, "map[a:[x]]"},
		"crashed client":               {func(h *Table) { request(h, run) }, nil, 20 * time.Second, "map[]"},
		"long forward":                 {func(h *Table) { open(h, run) }, nil, time.Hour, "map[a:[x]]"},
		"ended run":                    {func(h *Table) { request(h, run); h.End(Key{"", "x", "r"}) }, nil, 0, "map[]"},
		"run ended during its forward": {func(h *Table) { open(h, run); h.End(run) }, nil, 0, "map[a:[x]]"},
		"and that forward is answered": {func(h *Table) { open(h, run); h.End(run); h.Finish(run, start) }, nil, 0, "map[]"},
		"another client's run ended":   {func(h *Table) { request(h, run); h.End(Key{"", "y", "r"}) }, nil, 0, "map[a:[x]]"},
		"run replaces the reservation": {func(h *Table) { request(h, reservation); request(h, run); h.End(run) }, nil, 0, "map[]"},
		"reservation while loading":    {func(h *Table) { request(h, reservation) }, map[string]Phase{"a": Loading}, 9 * time.Minute, "map[a:[x]]"},
		"load that never ends":         {func(h *Table) { request(h, reservation) }, map[string]Phase{"a": Loading}, 10 * time.Minute, "map[]"},
		"client left the queue":        {func(h *Table) { request(h, reservation) }, map[string]Phase{"a": Waiting}, 5 * time.Second, "map[]"},
		"queued run claims nothing":    {func(h *Table) { h.Begin(run) }, nil, 0, "map[]"},
		"one run, two models": {
			func(h *Table) { request(h, run); open(h, Key{"b", "x", "r"}) }, map[string]Phase{"b": Waiting}, 0, "map[b:[x]]",
		},
		"one run, two models that both fit": {
			func(h *Table) { request(h, run); open(h, Key{"b", "x", "r"}) }, map[string]Phase{"b": Loading}, time.Second, "map[a:[x] b:[x]]",
		},
		"one token, two runs, between steps": {
			func(h *Table) { request(h, run); open(h, Key{"b", "x", "s"}) }, map[string]Phase{"b": Waiting}, time.Second, "map[a:[x] b:[x]]",
		},
		"one token, two runs, the first one paused": {
			func(h *Table) { request(h, run); open(h, Key{"b", "x", "s"}) }, map[string]Phase{"b": Waiting}, 2 * time.Second, "map[b:[x]]",
		},
		"another client waits": {
			func(h *Table) { request(h, run); open(h, Key{"b", "y", "r"}) }, map[string]Phase{"b": Waiting}, 19 * time.Second, "map[a:[x] b:[y]]",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var h Table
			c.prepare(&h)
			h.Expire(start.Add(c.after), func(entry string) Phase { return c.phases[entry] })
			if got := fmt.Sprint(h.Claims()); got != c.want {
				t.Errorf("claims are %s, want %s", got, c.want)
			}
		})
	}
}

func TestReservationLastsFromTheEndOfLoading(t *testing.T) {
	var h Table
	k, start := Key{Entry: "a", Client: "x"}, time.Unix(1000, 0)
	h.Begin(k)
	h.Admit(k)
	h.Finish(k, start)
	loaded := start.Add(time.Minute)
	h.Expire(loaded, func(string) Phase { return Loading })
	if h.Expire(loaded.Add(idleTimeout-time.Second), func(string) Phase { return Ready }); !h.Admitted(Key{"a", "x", "first run"}) {
		t.Error("the reservation ended before the first run")
	}
	if h.Expire(loaded.Add(idleTimeout), func(string) Phase { return Ready }); !h.Empty() {
		t.Error("the reservation did not end")
	}
}
