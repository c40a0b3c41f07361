// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package identity

import (
	"os"
	"path/filepath"
	"testing"
)

// The modes that fsGroup sets are accepted only in pods, and never if all users may read the file.
func TestModesOfPods(t *testing.T) {
	d := openTestDir(t)
	if _, err := d.InitCluster(epoch); err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct {
		mode os.FileMode
		pod  string
		ok   bool
	}{{0o600, "", true}, {0o660, "", false}, {0o660, "10.96.0.1", true}, {0o440, "10.96.0.1", true}, {0o664, "10.96.0.1", false}} {
		t.Setenv("KUBERNETES_SERVICE_HOST", tc.pod)
		if err := os.Chmod(filepath.Join(d.Path(), caKeyFile), tc.mode); err != nil {
			t.Fatal(err)
		}
		if _, err := d.CA(); (err == nil) != tc.ok {
			t.Errorf("mode %v, pod %q: %v", tc.mode, tc.pod, err)
		}
	}
}
