// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

func TestTypedAddresses(t *testing.T) {
	const usual = "7801 17801 27801 18301 28301"
	for text, want := range map[string]string{
		"192.0.2.1":                     usual,
		"192.0.2.1.":                    usual,
		"192.000.002.001":               usual,
		" 192. 0. 2. 1 ":                usual,
		"http://192.0.2.1:8188/":        usual,
		"HTTP://192.0.2.1:9000/?a=b#c":  usual,
		"192.0.2.1:8188":                usual + " 8188",
		"192.0.2.1 : 8000/":             usual + " 8000",
		"https://192.0.2.1:9000/status": usual + " 9000",
		"192.0.2.1:017801.":             "17801",
		"192.0.2.1:7801":                "7801",
		"192.0.2.256":                   "",
		"192.0.2":                       "",
		"http://":                       "",
		"http://user@192.0.2.1":         "",
	} {
		addresses, err := listAddresses(text)
		got := strings.ReplaceAll(strings.Join(addresses, " "), "192.0.2.1:", "")
		if got != want || errors.Is(err, ErrAddress) != (want == "") {
			t.Errorf("%q: got %q, %v, want %q", text, got, err, want)
		}
	}
	for text, want := range map[string]string{
		"http://[fd00::1]:8188/": "[fd00::1]:7801",
		"pc-01.local.":           "pc-01.local:7801",
	} {
		if got, err := ParseAddress(text); got != want {
			t.Errorf("%q: got %q, %v, want %q", text, got, err, want)
		}
	}
}

func TestComfyUIsURLFindsAReplacedPort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureAt(network.With(t.Context(), new(memnet.Network)), t, "127.0.0.1:17801", time.Now())
		f.listenAt("127.0.0.1:7801") // Another program, which never answers.
		const url = "http://127.0.0.1:8188/"
		f.requireError(<-f.joinAt(url, "attic").done, ErrNotInviting)
		f.requirePairing(f.invite(), f.joinAt(url, "attic"))
	})
}

func TestWrongDateEndsTheAttemptBeforeTheDigits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureAt(network.With(t.Context(), new(memnet.Network)), t, "127.0.0.1:0", time.Now().AddDate(1, 0, 0))
		ln := must(f.mux.Listen(identity.ALPNPair))
		failures := make(chan error, 1)
		inv := invitation{name: "den", announce: func(context.Context) {}, log: slog.New(slog.DiscardHandler)}
		inv.failed = func(err error, _ int) { failures <- err }
		f.wg.Go(func() { inv.run(f.ctx, ln) })
		attic := f.join()
		err := <-attic.done
		f.requireError(err, ErrClock)
		f.requireError(<-failures, ErrClock)
		f.requireNothingStored(attic)
		for _, date := range []time.Time{time.Now(), time.Now().UTC().AddDate(1, 0, 0)} {
			if !strings.Contains(err.Error(), date.Format(time.DateOnly)) || len(attic.shown) > 0 {
				t.Errorf("got %q and %d attempts, want the date %v and none", err, len(attic.shown), date)
			}
		}
	})
}
