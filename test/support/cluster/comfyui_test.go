// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// fakeVariable makes the test binary act as ComfyUI. Its value is the HTTP status of all answers, or "crash".
const fakeVariable = "FAKE_COMFYUI"

func TestMain(m *testing.M) {
	if behaviour := os.Getenv(fakeVariable); behaviour != "" {
		fmt.Println(runFakeComfyUI(behaviour, os.Args[1:]))
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// runFakeComfyUI prints its arguments, and serves until it is ended.
func runFakeComfyUI(behaviour string, args []string) error {
	fmt.Println(strings.Join(args, " "))
	var status int
	if _, err := fmt.Sscan(behaviour, &status); err != nil {
		return errors.New("no module named 'torch'")
	}
	answer := func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
	return http.ListenAndServe("127.0.0.1:"+args[slices.Index(args, "--port")+1], http.HandlerFunc(answer))
}

func launchFake(t *testing.T, behaviour string, cfg ComfyUIConfig) (c *ComfyUI, port string) {
	t.Helper()
	address, addressErr := FreeAddress(t.Context())
	_, port, portErr := net.SplitHostPort(address)
	program, err := os.Executable()
	if err := errors.Join(addressErr, portErr, err); err != nil {
		t.Fatal(err)
	}
	cfg.Python = exec.CommandContext(t.Context(), program, "-B")
	cfg.Python.Env = append(os.Environ(), fakeVariable+"="+behaviour)
	cfg.Port, cfg.Log = port, filepath.Join(t.TempDir(), "log")
	if c, err = LaunchComfyUI(cfg); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Kill() }) // fails if the process has ended
	return c, port
}

func TestComfyUIStartsAndStops(t *testing.T) {
	for want, cfg := range map[string]ComfyUIConfig{
		"-B main.py --offline --port PORT --cpu": {Checkout: "."},
		"-B " + filepath.Join("checkout", "main.py") + " --offline --port PORT --cpu --base-directory base --cache-none": {
			Checkout: "checkout", Base: "base", Flags: []string{"--cache-none"},
		},
	} {
		c, port := launchFake(t, "200", cfg)
		if err := c.AwaitStart(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got, want := c.Tail(1)[0], strings.Replace(want, "PORT", port, 1); got != want {
			t.Errorf("command line: got %q, want %q", got, want)
		}
		if err := c.Stop(); err != nil || c.Exit() == nil {
			t.Errorf("Stop returned %v, and Exit %v: want an ended process and no error", err, c.Exit())
		}
	}
}

func TestComfyUIReportsACrashWithItsLog(t *testing.T) {
	c, _ := launchFake(t, "crash", ComfyUIConfig{})
	if err := c.AwaitStart(t.Context()); err == nil || !strings.Contains(err.Error(), "no module named 'torch'") {
		t.Errorf("got %v, want the end of the log", err)
	}
}

// roundTripper is a function that serves as an HTTP transport.
type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestComfyUIHasNotStartedWhileItAnswersWithErrors(t *testing.T) {
	c, _ := launchFake(t, "503", ComfyUIConfig{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	transport, answers := c.Client.Transport, 0
	c.Client.Transport = roundTripper(func(r *http.Request) (*http.Response, error) {
		if answers == 2 {
			cancel()
		}
		response, err := transport.RoundTrip(r)
		if err == nil {
			answers++
		}
		return response, err
	})
	if err := c.AwaitStart(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want it to wait until the context ends", err)
	}
}
