// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFeaturesAreOnlyThoseServed(t *testing.T) {
	b := newFake(t, 1, succeed)
	b.stats.Features = json.RawMessage(`{"assets":true,"deploy_to_cloud":true,"agent":{"state":"ready"},"of_tomorrow":true,"show_signin_button":true,"max_upload_size":1}`)
	_, base := serve(t, Config{Backend: b, MaxUploadBytes: 4096})
	flags := string(get(t, base+"/api/features"))
	for name, want := range map[string]string{
		"assets": "false", "deploy_to_cloud": "false", "agent": "null", "of_tomorrow": "null", "show_signin_button": "true", "max_upload_size": "4096",
	} {
		if got := within(t, flags, name); got != want {
			t.Errorf("%s is %s, want %s", name, got, want)
		}
	}
}

func TestBootIDFollowsTheClasses(t *testing.T) {
	bootID := func(without string) string {
		b := newFake(t, 1, succeed)
		delete(b.classes, without)
		_, base := serve(t, Config{Backend: b})
		return within(t, string(get(t, base+"/api/features")), "server_boot_id")
	}
	if first, restarted, changed := bootID(""), bootID(""), bootID("KSampler"); first != restarted || first == changed {
		t.Errorf("the id is %s, then %s with equal classes, and %s with others", first, restarted, changed)
	}
}

// TestPagePolicy: a worker that keeps its page from the internet keeps it here too.
func TestPagePolicy(t *testing.T) {
	b := newFake(t, 1, succeed)
	b.answers = map[string][]byte{"/": []byte("<html>")}
	b.headers = http.Header{"Content-Security-Policy": {"default-src 'self'"}}
	_, base := serve(t, Config{Backend: b})
	if _, header, _ := asked(t, "GET", base+"/", "", nil); header.Get("Content-Security-Policy") != "default-src 'self'" {
		t.Errorf("headers %v", header)
	}
}

// TestConnectionIsNotKept: the port knows no password, and the pack reads its own
// ComfyUI's settings.
func TestConnectionIsNotKept(t *testing.T) {
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "user"), 0o700); err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(dir, "user", "comfy.settings.json")
	if err := os.WriteFile(file, []byte(`{"Comfy.Theme":"dark","distorch.connection":"OLDSECRET"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	_, base := serve(t, Config{Backend: newFake(t, 1, succeed), Dir: dir})
	status, _, body := asked(t, "POST", base+"/api/settings/distorch.connection", `"NEWSECRET"`, nil)
	if status != http.StatusBadRequest || !strings.Contains(body, "worker") || strings.Contains(body, "SECRET") {
		t.Errorf("%d %s", status, body)
	}
	if status, _, _ = asked(t, "POST", base+"/settings", `{"distorch.connection":"NEWSECRET","Comfy.Other":1}`, nil); status != http.StatusBadRequest {
		t.Errorf("among others: %d", status)
	}
	if status, _, _ = asked(t, "POST", base+"/settings/distorch.connection", `""`, nil); status != http.StatusOK {
		t.Errorf("emptied: %d", status)
	}
	stored, err := os.ReadFile(file)
	if err != nil || string(stored) != `{"Comfy.Theme":"dark","Comfy.Other":1}` {
		t.Errorf("stored %s, %v", stored, err)
	}
	if _, _, log := asked(t, "GET", base+"/internal/logs/raw", "", nil); strings.Contains(log, "SECRET") || !strings.Contains(log, "distorch.connection was not saved") {
		t.Errorf("log %s", log)
	}
}
