// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
)

const (
	comfyInterval = 2 * time.Second
	// otherServerInterval applies while another program has the port, whose log should not fill up.
	otherServerInterval = time.Minute
)

// serverState is the result of asking a loopback port for ComfyUI's queue.
type serverState int

const (
	noAnswer serverState = iota
	otherServer
	idleComfyUI
	busyComfyUI // It has a running or queued prompt.
)

// WatchComfyUI calls onBusy repeatedly while the ComfyUI on a loopback port has a prompt, until ctx ends.
func WatchComfyUI(ctx context.Context, port int, onBusy func()) {
	transport := newTransport()
	defer transport.CloseIdleConnections()
	for wait := comfyInterval; backoff.Sleep(ctx, wait); {
		state := readState(ctx, transport, port)
		if wait = comfyInterval; state == otherServer {
			wait = otherServerInterval
		} else if state == busyComfyUI {
			onBusy()
		}
	}
}

// UnloadComfyUI asks an idle ComfyUI on a loopback port to take its models off the GPU, and reports whether it has
// accepted that. It unloads them afterwards, and never during a prompt. Its cached node results stay.
func UnloadComfyUI(ctx context.Context, port int) bool {
	transport := newTransport()
	defer transport.CloseIdleConnections()
	if readState(ctx, transport, port) != idleComfyUI {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, comfyInterval)
	defer cancel()
	body := strings.NewReader(`{"unload_models": true}`)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, fmt.Sprintf("http://127.0.0.1:%d/api/free", port), body)
	if err != nil {
		return false
	}
	req.Header.Set("Content-Type", "application/json")
	res, err := transport.RoundTrip(req)
	if err != nil {
		return false
	}
	defer res.Body.Close()
	return res.StatusCode == http.StatusOK
}

// ReadComfyDevice returns how the ComfyUI on a loopback port describes its GPU, such as
// "cuda:0 NVIDIA GeForce RTX 3090 : native". It returns "" after any failure.
func ReadComfyDevice(ctx context.Context, port int) string {
	transport := newTransport()
	defer transport.CloseIdleConnections()
	ctx, cancel := context.WithTimeout(ctx, comfyInterval)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d/api/system_stats", port), nil)
	if err != nil {
		return ""
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return ""
	}
	defer res.Body.Close()
	var body struct {
		Devices []struct {
			Name string `json:"name"`
		} `json:"devices"`
	}
	if json.NewDecoder(io.LimitReader(res.Body, 64<<10)).Decode(&body) != nil || len(body.Devices) == 0 {
		return ""
	}
	return body.Devices[0].Name
}

// newTransport returns a transport without a proxy. Its RoundTrip follows no redirect.
func newTransport() *http.Transport {
	return &http.Transport{DialContext: network.Dialer{}.DialContext}
}

func readState(ctx context.Context, transport *http.Transport, port int) serverState {
	ctx, cancel := context.WithTimeout(ctx, comfyInterval)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d/api/prompt", port), nil)
	if err != nil {
		return noAnswer
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return noAnswer
	}
	defer res.Body.Close()
	var body struct {
		Info struct {
			Remaining *int `json:"queue_remaining"`
		} `json:"exec_info"`
	}
	err = json.NewDecoder(io.LimitReader(res.Body, 4<<10)).Decode(&body)
	// A coordinator serves the same route without this header. Its prompts are the cluster's own work.
	switch {
	case err != nil || body.Info.Remaining == nil || !strings.Contains(res.Header.Get("Server"), "aiohttp"):
		return otherServer
	case *body.Info.Remaining > 0:
		return busyComfyUI
	}
	return idleComfyUI
}
