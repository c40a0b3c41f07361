// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

func (n *internet) publishAt(host, name string) recipe.Pack {
	n.publish(host+"/me/"+name+"/archive/"+commit+".zip", name+"-c/", "__init__.py", "code")
	return recipe.Pack{Source: "https://" + host + "/me/" + name, Revision: commit}
}

// publishOnGitHub serves a pack whose commit has a status in comparison with the default branch.
func (n *internet) publishOnGitHub(host, name, status string) recipe.Pack {
	n.files.Store("api.github.com/repos/me/"+name+"/compare/HEAD..."+commit+"?per_page=1", []byte(`{"status": "`+status+`"}`))
	return n.publishAt(host, name)
}

// expectSkipped installs packs, and requires that exactly those in want are left out, with these causes.
func expectSkipped(t *testing.T, p Plan, want map[string]string, packs ...recipe.Pack) {
	t.Helper()
	must(t, p.InstallComfyUI(t.Context(), recipe.Recipe{Version: "0.50.0", Packs: packs}, ignoreProgress))
	c := InspectComfyUI()
	for _, pack := range packs {
		name := pack.Folder()
		if !strings.Contains(c.Skipped[name], want[name]) || exists(c.packFolder(name), ".") != (want[name] == "") {
			t.Errorf("%s: got %q, want %q", name, c.Skipped[name], want[name])
		}
	}
}

func TestCommitOfAForkIsLeftOut(t *testing.T) {
	p, f := newFakePlan(t)
	f.gitHubQuota.Store(60)
	const fork = "may be a fork's"
	expectSkipped(t, p, map[string]string{"newer": fork, "other": fork, "alias": fork, "unrelated": fork},
		f.publishOnGitHub("github.com", "latest", "identical"), f.publishOnGitHub("github.com", "older", "behind"),
		f.publishOnGitHub("github.com", "newer", "ahead"), f.publishOnGitHub("github.com", "other", "diverged"),
		f.publishOnGitHub("www.GitHub.com:443", "alias", "ahead"), f.publishAt("github.com", "unrelated"))
}

func TestVerificationResumesAfterTheRateLimit(t *testing.T) {
	p, f := newFakePlan(t)
	var packs []recipe.Pack
	for _, name := range []string{"a", "b", "c"} {
		packs = append(packs, f.publishOnGitHub("github.com", name, "behind"))
	}
	f.gitHubQuota.Store(1)
	expectSkipped(t, p, map[string]string{"b": "in an hour", "c": "in an hour"}, packs...)
	if refused := -f.gitHubQuota.Swap(2); refused != 1 {
		t.Errorf("GitHub has refused %d requests, want 1", refused)
	}
	expectSkipped(t, p, nil, packs...)
}

func TestOnlySettingsCanNameAPrivateHost(t *testing.T) {
	p, f := newFakePlan(t)
	pack := f.publishAt("nas.test", "a")
	expectSkipped(t, p, map[string]string{"a": "private network"}, pack)
	p.packScope = fetch.AllHosts
	expectSkipped(t, p, nil, pack)
}

func TestAgentRetriesOnlyItsOwnTemporaryFailures(t *testing.T) {
	p, f := newFakePlan(t)
	r := recipe.Recipe{Version: "0.50.0", Packs: []recipe.Pack{f.publishOnGitHub("github.com", "a", "behind")}}
	start := func(wantNumber int, wantCause string) {
		t.Helper()
		c, err := ensureComfyUI(t.Context(), r, func() (Plan, error) { return p, nil }, ignoreProgress)
		if got := c.Skipped["a"]; err != nil || c.Number != wantNumber || !strings.Contains(got, wantCause) || (got == "") != (wantCause == "") {
			t.Fatalf("got %+v, %v", c, err)
		}
	}
	// A retry may contact private hosts, which a consent on the screen does not allow.
	must(t, p.InstallComfyUI(t.Context(), r, ignoreProgress))
	start(1, "add the packs again in an hour")

	must(t, DeleteComfyUI())
	start(1, "restart the agent in an hour")
	f.files.Delete("github.com/Comfy-Org/ComfyUI/archive/refs/tags/v0.50.0.zip")
	start(1, "restart the agent in an hour")
	f.publishComfyUI("0.50.0")
	f.gitHubQuota.Store(1)
	start(2, "")
	start(2, "")
}
