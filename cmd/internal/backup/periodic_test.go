// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestStateIsCopied: the state is copied when it has changed, three copies stay, and the
// error of a damaged state names the newest.
func TestStateIsCopied(t *testing.T) {
	dir := coordinator(t)
	ca, err := dir.CA()
	if err != nil {
		t.Fatal(err)
	}
	err = withEtcd(t.Context(), dir, ca.Cluster(), quiet, func(endpoints []string) error {
		if err := dir.SaveCluster(identity.Cluster{ID: ca.Cluster(), Etcd: endpoints, Coordinators: []string{"127.0.0.1:1"}}); err != nil {
			return err
		}
		st, err := open(t.Context(), dir, endpoints, quiet)
		if err != nil {
			return err
		}
		checkPeriodic(t, Periodic{Dir: dir, Store: st, Version: "test", Log: quiet})
		return st.Close()
	})
	if err != nil {
		t.Fatal(err)
	}
}

func checkPeriodic(t *testing.T, p Periodic) {
	dir, st := p.Dir, p.Store
	damage := &store.DamagedError{Dir: "etcd", Err: errors.New("noise")}
	if text := ExplainDamage(dir, damage).Error(); !strings.Contains(text, "move etcd away") {
		t.Errorf("without a copy: %s", text)
	}
	folder := filepath.Join(dir.Path(), periodicDir)
	for i := range periodicKept + 2 {
		if _, err := store.Create(t.Context(), st, store.SpecKey(fmt.Sprint("d", i)), &pb.DeploymentSpec{}); err != nil {
			t.Fatal(err)
		}
		for range 2 { // the second has nothing new
			if err := p.save(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		if got := len(listPeriodic(folder)); got != min(i+1, periodicKept) {
			t.Errorf("%d copies after %d changes", got, i+1)
		}
	}
	all := listPeriodic(folder)
	if text := ExplainDamage(dir, damage).Error(); !strings.HasSuffix(text, "distorch restore --data-dir "+dir.Path()+" "+all[len(all)-1]) {
		t.Errorf("with copies: %s", text)
	}
}
