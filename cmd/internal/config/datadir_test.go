// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// What a process knows of itself and its machine decides where its state is.
func TestDataDir(t *testing.T) {
	service := Places{"/etc/distorch/distorch.yaml", "/var/lib/distorch"}
	const own, lost = "/home/anna/.local/share/distorch", "/tmp/distorch"
	for name, c := range map[string]struct {
		home, want string
		env        map[string]string
		files      []string
		root       bool
		refused    string // empty: an identity may be there
	}{
		"a user":                             {home: "/home/anna", want: own},
		"a user with a place for data":       {home: "/home/anna", env: map[string]string{"XDG_DATA_HOME": "/data"}, want: "/data/distorch"},
		"beside a service":                   {home: "/home/anna", files: []string{service.Settings}, want: service.State},
		"beside a service, with another one": {home: "/home/anna", files: []string{service.Settings, own + "/cluster.json"}, want: own},
		"a unit of one's own with a user":    {home: "/home/anna", env: map[string]string{"STATE_DIRECTORY": "/var/lib/mine"}, want: own},
		"a unit of one's own":                {root: true, env: map[string]string{"STATE_DIRECTORY": "/var/lib/mine:/var/lib/more"}, want: "/var/lib/mine"},
		"root without a home":                {root: true, want: service.State},
		"nobody without a home":              {want: lost, refused: "--data-dir"},
		"root with an old state":             {root: true, files: []string{lost + "/cluster.json"}, want: service.State, refused: "mv /tmp/distorch /var/lib/distorch"},
		"root with an old state and a new":   {root: true, files: []string{lost + "/cluster.json", service.State + "/cluster.json"}, want: service.State},
	} {
		s := environment{
			system: "linux", getenv: func(key string) string { return c.env[key] }, home: c.home, root: c.root, tempDir: lost, service: service,
			exists: func(path string) bool { return slices.Contains(c.files, filepath.ToSlash(path)) },
		}
		got := s.dataDir()
		if filepath.ToSlash(got) != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
		err := s.checkState(got)
		if (err == nil) != (c.refused == "") || err != nil && !strings.Contains(err.Error(), c.refused) {
			t.Errorf("%s: %v, want %q", name, err, c.refused)
		}
	}
	for system, want := range map[string]string{"darwin": "/Users/anna/Library/Application Support/distorch", "linux": "/Users/anna/.local/share/distorch"} {
		if got := OwnDir(system, "/Users/anna"); filepath.ToSlash(got) != want {
			t.Errorf("%s: %s, want %s", system, got, want)
		}
	}
}
