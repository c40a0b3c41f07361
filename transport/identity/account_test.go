// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// accountsFunc admits pods by a function.
type accountsFunc func(Application) (string, error)

func (f accountsFunc) Admit(_ context.Context, a Application) (string, error) { return f(a) }

func TestJoinAccount(t *testing.T) {
	b := serveJoins(t, func(cfg *JoinConfig) {
		cfg.Accounts = accountsFunc(func(a Application) (string, error) {
			switch a.Token {
			case "good":
				return "m1", nil
			case "early":
				return "", &JoinError{Message: "not yet", Later: true}
			case "unasked":
				return "", errors.New("the API server is away")
			}
			return "", &JoinError{Message: "no"}
		})
	})
	account := Account{Addresses: []string{b.address}, CA: encodeCertificates(b.ca.Certificate()), Token: "good"}
	d := openTestDir(t)
	c, err := JoinAccount(t.Context(), d, SlotNode, RoleAgent, account, "")
	if err != nil {
		t.Fatal(err)
	}
	if p := c.Self(); p.Name != "m1" || p.Role != RoleAgent || time.Until(c.NotAfter()) > AccountLifetime {
		t.Errorf("joined as %v until %v", p, c.NotAfter())
	}
	later, err := JoinAccount(t.Context(), d, SlotNode, RoleAgent, account, "m1")
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Renew(later); err != nil || c.cert.Load() != later.cert.Load() {
		t.Errorf("the certificate is not renewed: %v", err)
	}
	if err := c.Renew(issue(t, b.ca, RoleAgent, "m1")); err == nil {
		t.Error("took another key's certificate")
	}

	op := openTestDir(t)
	if c, err := JoinAccount(t.Context(), op, SlotOperator, RoleOperator, account, ""); err != nil || c.Self().Role != RoleOperator {
		t.Errorf("operator: %v", err)
	}
	if _, err := op.GossipKey(); !errors.Is(err, ErrNotJoined) {
		t.Errorf("an operator has the gossip key: %v", err)
	}

	for token, want := range map[string]struct{ later, unsure bool }{"early": {true, false}, "unasked": {true, true}, "bad": {false, false}} {
		account.Token = token
		if _, err := JoinAccount(t.Context(), openTestDir(t), SlotNode, RoleAgent, account, ""); err == nil || Later(err) != want.later || Unsure(err) != want.unsure {
			t.Errorf("%s: got %v", token, err)
		}
	}
	account.CA = encodeCertificates(newTestCA(t).Certificate())
	if _, err := JoinAccount(t.Context(), openTestDir(t), SlotNode, RoleAgent, account, ""); !errors.Is(err, ErrTokenOtherCluster) && !Later(err) {
		t.Errorf("another cluster's CA: %v", err)
	}
}

// Coordinators that use the same CA folder belong to one cluster.
func TestUseAuthority(t *testing.T) {
	folder := func(files map[string][]byte) string {
		dir := t.TempDir()
		for name, text := range files {
			if err := os.WriteFile(filepath.Join(dir, name), text, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		return dir
	}
	own, err := NewAuthority(epoch)
	if err != nil {
		t.Fatal(err)
	}
	a, b := openTestDir(t), openTestDir(t)
	for _, d := range []Dir{a, b, a} {
		if err := d.UseAuthority(folder(own), epoch); err != nil {
			t.Fatal(err)
		}
		if _, err := d.InitCluster(epoch); err != nil {
			t.Fatal(err)
		}
	}
	ka, _ := a.GossipKey() //nolint:errcheck // nil is unequal
	kb, _ := b.GossipKey() //nolint:errcheck // as above
	if len(ka) == 0 || string(ka) != string(kb) {
		t.Error("two coordinators of one CA have different gossip keys")
	}

	foreign, err := NewAuthority(epoch)
	if err != nil {
		t.Fatal(err)
	}
	tls := map[string][]byte{"tls.crt": foreign[caCertFile], "tls.key": foreign[caKeyFile], caCertFile: own[caCertFile]}
	if err := openTestDir(t).UseAuthority(folder(tls), epoch); err != nil {
		t.Errorf("a secret as cert-manager makes it: %v", err)
	}
	for name, tc := range map[string]struct {
		files map[string][]byte
		want  string
	}{
		"another cluster's": {foreign, "restore the cluster's original CA"},
		"empty":             {nil, "has no CA: it needs ca.crt and ca.key"},
		"no certificate":    {map[string][]byte{caKeyFile: own[caKeyFile]}, "has ca.key and no ca.crt"},
		"two halves":        {map[string][]byte{caKeyFile: own[caKeyFile], caCertFile: foreign[caCertFile]}, "does not match the certificate"},
	} {
		if err := a.UseAuthority(folder(tc.files), epoch); err == nil || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s: got %v, want %q", name, err, tc.want)
		}
	}
}
