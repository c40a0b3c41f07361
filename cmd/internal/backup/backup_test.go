// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

var quiet = slog.New(slog.DiscardHandler)

// coordinator is a data directory with the identities of a coordinator and one
// deployment in its etcd, which does not run.
func coordinator(t *testing.T) identity.Dir {
	t.Helper()
	dir, err := identity.OpenDir(filepath.Join(t.TempDir(), "data"))
	if err != nil {
		t.Fatal(err)
	}
	now := time.Now()
	ca, err := dir.InitCluster(now)
	if err != nil {
		t.Fatal(err)
	}
	for slot, subject := range map[identity.Slot]identity.Subject{
		identity.SlotCoordinator: {Role: identity.RoleCoordinator, Name: "coordinator"},
		identity.SlotEtcd:        {Role: identity.RoleEtcd, Name: "etcd"},
	} {
		if _, err := dir.Ensure(ca, slot, subject, now); err != nil {
			t.Fatal(err)
		}
	}
	err = withEtcd(t.Context(), dir, ca.Cluster(), quiet, func(endpoints []string) error {
		st, err := open(t.Context(), dir, endpoints, quiet)
		if err != nil {
			return err
		}
		_, err = store.Put(t.Context(), st, store.SpecKey("d"), &pb.DeploymentSpec{Name: "d"})
		return errors.Join(err, st.Close())
	})
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestBackupAndRestore(t *testing.T) {
	from := coordinator(t)
	var file bytes.Buffer
	about, err := Write(t.Context(), from, "v1", time.Now(), &file, quiet)
	if err != nil || !about.Coordinator || !about.State {
		t.Fatalf("%+v: %v", about, err)
	}
	whole := file.Bytes()

	to, err := identity.OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	s, err := Stage(t.Context(), bytes.NewReader(whole), to, quiet)
	if err != nil {
		t.Fatal(err)
	}
	if s.Deployments != 1 || s.Cluster != about.Cluster {
		t.Errorf("%d deployments of %s, want 1 of %s", s.Deployments, s.Cluster, about.Cluster)
	}
	if kept, err := s.Adopt(to, time.Now()); err != nil || kept != "" {
		t.Fatalf("kept %q of an empty folder: %v", kept, err)
	}
	if _, err := to.CA(); err != nil {
		t.Error(err)
	}
	key, err := to.GossipKey()
	if was, werr := from.GossipKey(); err != nil || werr != nil || !bytes.Equal(key, was) {
		t.Errorf("another gossip key (%v, %v)", err, werr)
	}

	// Again, over what is there: it is kept.
	if s, err = Stage(t.Context(), bytes.NewReader(whole), to, quiet); err != nil {
		t.Fatal(err)
	}
	kept, err := s.Adopt(to, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(filepath.Join(kept, etcdDir, "member")); err != nil {
		t.Error(err)
	}
	left, err := filepath.Glob(filepath.Join(to.Path(), ".*"))
	if err != nil || len(left) > 0 {
		t.Errorf("left behind: %v %v", left, err)
	}
}

// What is no whole backup changes nothing.
func TestBadBackups(t *testing.T) {
	var whole bytes.Buffer
	if _, err := Write(t.Context(), coordinator(t), "v1", time.Now(), &whole, quiet); err != nil {
		t.Fatal(err)
	}
	about := `{"format":1,"cluster":"c","state":true}`
	for name, c := range map[string]struct {
		file []byte
		want string
	}{
		"nothing":             {nil, "not written by `distorch backup`"},
		"half of one":         {whole.Bytes()[:whole.Len()/2], "ends too early"},
		"another file":        {[]byte("distorch-join-1.eyJ"), "not written by `distorch backup`"},
		"a newer one":         {archive(t, aboutName, `{"format":3,"version":"v7"}`), "format 3"},
		"a way out":           {archive(t, aboutName, about, "identity/../../evil", "x"), "does not belong"},
		"an unknown file":     {archive(t, aboutName, about, "identity/x.key", "x"), "does not belong"},
		"another archive":     {archive(t, "identity/ca.key", "x"), "does not begin"},
		"without its state":   {archive(t, aboutName, about), "is missing"},
		"without an identity": {archive(t, aboutName, about, snapshotName, "x"), "identity"},
	} {
		to, err := identity.OpenDir(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := Stage(t.Context(), bytes.NewReader(c.file), to, quiet); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %q", name, err, c.want)
		}
		if left, err := os.ReadDir(to.Path()); err != nil || len(left) > 0 {
			t.Errorf("%s: left %v (%v)", name, left, err)
		}
	}
}

func archive(t *testing.T, namesAndTexts ...string) []byte {
	t.Helper()
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	w := tar.NewWriter(z)
	for i := 0; i < len(namesAndTexts); i += 2 {
		if err := addBytes(w, namesAndTexts[i], []byte(namesAndTexts[i+1]), time.Now()); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(w.Close(), z.Close()); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// In the chart's backup pod, nothing listens at the stored loopback address.
func TestSnapshotFromAnotherContainer(t *testing.T) {
	dir := coordinator(t)
	cluster, err := dir.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	err = withEtcd(t.Context(), dir, cluster.ID, quiet, func(endpoints []string) error {
		cluster.Etcd = []string{strings.Replace(endpoints[0], "127.0.0.1", "127.0.0.2", 1)}
		cluster.Coordinators = []string{"127.0.0.2:7801", "127.0.0.1:7801"}
		_, err := takeSnapshot(t.Context(), dir, cluster, quiet)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
