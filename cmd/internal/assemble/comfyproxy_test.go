// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestWorkerBehindProxy(t *testing.T) { simulate(t, testWorkerBehindProxy) }

func testWorkerBehindProxy(t *testing.T) {
	const password = "hunter2"
	credentials := base64.StdEncoding.EncodeToString([]byte("me:" + password))
	var isBroken atomic.Bool
	w := startComfyWorker(t, comfyworker.Config{Intercept: func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch _, given, _ := r.BasicAuth(); {
			case given != password:
				http.Error(w, "wrong password "+given, http.StatusUnauthorized)
			case isBroken.Load():
				http.Error(w, fmt.Sprint(r.Header["Authorization"], given), http.StatusBadGateway)
			default:
				next.ServeHTTP(w, r)
			}
		})
	}})
	r := startEndpoint(t)
	requireNoSecret := func(shown any) {
		t.Helper()
		if text := fmt.Sprint(shown); strings.Contains(text, password) || strings.Contains(text, credentials) || strings.Contains(text, "sealed") {
			t.Errorf("a secret is in %s", text)
		}
	}
	for _, c := range []struct{ url, header, fix string }{
		{w.URL(), "", "--basic-auth-file"},
		{w.URL(), "Bearer " + password, "--basic-auth-file"},
		{w.URL(), "Bearer " + password + "\n", "one line"},
		{"http://me:" + password + "@" + w.Address(), "", "--basic-auth-file"},
		{w.URL() + "?token=" + password, "", "--bearer-token-file"},
		{w.URL() + "/other", "Basic " + credentials, "port and path"},
		{endpointURL, "", "give the address of a ComfyUI"},
		{"http://127.0.0.1:9", "", "with --listen"},
	} {
		_, err := r.control.AddComfyWorker(t.Context(), &pb.AddComfyWorkerRequest{Url: c.url, Authorization: c.header})
		if text := fmt.Sprint(err); !strings.Contains(text, c.fix) || strings.Contains(text, "with --listen") != (c.fix == "with --listen") {
			t.Errorf("%+v: %v", c, err)
		}
		requireNoSecret(err)
	}
	added, err := r.control.AddComfyWorker(t.Context(), &pb.AddComfyWorkerRequest{Url: w.URL(), Authorization: "Basic " + credentials})
	if err != nil {
		t.Fatal(err)
	}
	requireNoSecret(added)
	r.awaitOutcome(r.submit(comfyPrompt), "execution_success")
	isBroken.Store(true)
	r.submit(comfyPrompt)
	eventually(t, "the proxy's failure is listed", func() bool { return strings.Contains(r.list().Workers[0].Problem, "502") })
	requireNoSecret(r.list())
}
