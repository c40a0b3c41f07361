// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"encoding/json"
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// newAPI is an API server that answers as the handler says, asked by a pod.
func newAPI(t *testing.T, answer http.HandlerFunc) *API {
	t.Helper()
	s := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer own" {
			t.Errorf("%s shows %q", r.URL, r.Header.Get("Authorization"))
		}
		answer(w, r)
	}))
	t.Cleanup(s.Close)
	account := t.TempDir()
	for name, text := range map[string][]byte{
		"token": []byte("own\n"), "namespace": []byte("apps"),
		"ca.crt": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}),
	} {
		if err := os.WriteFile(filepath.Join(account, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	a, err := New(Config{Server: s.URL, Account: account})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(a.client.CloseIdleConnections)
	return a
}

func TestReview(t *testing.T) {
	const user = `"user":{"username":"system:serviceaccount:apps:agent","extra":{"authentication.kubernetes.io/pod-name":["agent-x"],"authentication.kubernetes.io/pod-uid":["u1"],"authentication.kubernetes.io/node-name":["m1"]}}`
	for name, tc := range map[string]struct {
		status string
		want   Pod
		reason string
	}{
		"a pod":            {`{"authenticated":true,"audiences":["distorch"],` + user + `}`, Pod{"apps/agent", "agent-x", "u1", "m1"}, ""},
		"another audience": {`{"authenticated":true,"audiences":["kubernetes"],` + user + `}`, Pod{}, "its token is not valid, or not for the audience distorch"},
		"no audience":      {`{"authenticated":true,` + user + `}`, Pod{}, "its token is not valid, or not for the audience distorch"},
		"expired":          {`{"error":"token has expired"}`, Pod{}, "its token is not valid, or not for the audience distorch (token has expired)"},
		"a person":         {`{"authenticated":true,"audiences":["distorch"],"user":{"username":"ann"}}`, Pod{}, "ann is not a service account"},
		"no pod":           {`{"authenticated":true,"audiences":["distorch"],"user":{"username":"system:serviceaccount:apps:agent"}}`, Pod{}, "its token is not bound to a pod; use a projected token"},
	} {
		t.Run(name, func(t *testing.T) {
			a := newAPI(t, func(w http.ResponseWriter, r *http.Request) {
				var asked tokenReview
				if err := json.NewDecoder(r.Body).Decode(&asked); err != nil || asked.Spec.Token != "shown" || len(asked.Spec.Audiences) != 1 {
					t.Errorf("asked %+v, %v", asked, err)
				}
				w.WriteHeader(http.StatusCreated)
				_, _ = w.Write([]byte(`{"status":` + tc.status + `}`)) //nolint:errcheck // the client says what is missing
			})
			got, err := a.Review(t.Context(), "shown")
			if diff := cmp.Diff(tc.want, got); diff != "" {
				t.Error(diff)
			}
			if wrong, ok := errors.AsType[*TokenError](err); ok != (tc.reason != "") || ok && wrong.Reason != tc.reason {
				t.Errorf("got %v, want %q", err, tc.reason)
			}
		})
	}
}

func TestFailures(t *testing.T) {
	for code, want := range map[int]error{
		http.StatusNotFound: ErrNotFound, http.StatusConflict: ErrExists, http.StatusForbidden: ErrForbidden, http.StatusUnauthorized: ErrForbidden,
	} {
		a := newAPI(t, func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(code)
			_, _ = w.Write([]byte(`{"kind":"Status","message":"because"}`)) //nolint:errcheck // as above
		})
		if _, err := a.Secret(t.Context(), "apps", "ca"); !errors.Is(err, want) {
			t.Errorf("%d: got %v", code, err)
		}
	}
	var elsewhere atomic.Bool
	a := newAPI(t, func(w http.ResponseWriter, r *http.Request) {
		elsewhere.Store(elsewhere.Load() || r.URL.Path == "/elsewhere")
		http.Redirect(w, r, "/elsewhere", http.StatusFound)
	})
	if _, err := a.HasNode(t.Context(), "m1"); err == nil || elsewhere.Load() {
		t.Errorf("a redirect was followed, which would show the token to others: %v", err)
	}
}

func TestHasNode(t *testing.T) {
	a := newAPI(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/api/v1/nodes/m1" {
			w.WriteHeader(http.StatusNotFound)
		}
	})
	for name, want := range map[string]bool{"m1": true, "m2": false} {
		if got, err := a.HasNode(t.Context(), name); err != nil || got != want {
			t.Errorf("%s: %v, %v", name, got, err)
		}
	}
}
