// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"fmt"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

var pinned = strings.Repeat("b", 40)

func formatModules(folder, address string) string {
	return fmt.Sprintf("[submodule \"x\"]\n\tpath = x\n\turl = ../x\n[submodule \"a\"]\r\n\tpath = %s\r\n\turl = %s\r\n", folder, address)
}

// pin serves the API's answer for a submodule of a repository's commit.
func (n *internet) pin(repositoryAPI, revision, folder, commit string) {
	n.files.Store(repositoryAPI+"/contents/"+folder+"?ref="+revision, fmt.Appendf(nil, `{"type": "submodule", "sha": %q}`, commit))
}

// publishParent returns a pack that reports source as its submodule lib/a. Its .gitmodules has address.
func (n *internet) publishParent(name, address, source string) recipe.Pack {
	pack := n.publishPack(name, "__init__.py", "code", ".gitmodules", formatModules("lib/a", address))
	n.pin("example.com/api/v1/repos/me/"+name, commit, "lib/a", pinned)
	pack.Digest, pack.Submodules = "", []recipe.Submodule{{Path: "lib/a", Source: source, Revision: pinned}}
	return pack
}

func TestNestedSubmodulesAreInstalled(t *testing.T) {
	p, f := newFakePlan(t)
	pack := f.publishOnGitHub("github.com", "upscale", "behind")
	f.publish("github.com/me/upscale/archive/"+commit+".zip", "top/", "__init__.py", "code", ".gitmodules", formatModules("lib/a", "git@gitlab.com:me/a.git"))
	f.pin("api.github.com/repos/me/upscale", commit, "lib/a", pinned)
	f.publish("gitlab.com/me/a/-/archive/"+pinned+"/a.zip", "top/", "a.py", "a", ".gitmodules", formatModules("b", "../b.git"))
	listing := "gitlab.com/api/v4/projects/me%2Fa/repository/tree?ref=" + pinned + "&path=&per_page=100&page="
	f.files.Store(listing+"1", []byte("["+strings.Repeat("{},", gitLabPageSize-1)+"{}]"))
	f.files.Store(listing+"2", []byte(`[{"path": "b", "type": "commit", "id": "`+commit+`"}]`))
	f.publish("gitlab.com/me/b/-/archive/"+commit+"/b.zip", "top/", "b.py", "b")
	pack.Submodules = []recipe.Submodule{
		{Path: "lib/a", Source: "https://gitlab.com/me/a", Revision: pinned},
		{Path: "lib/a/b", Source: "https://gitlab.com/me/b", Revision: commit},
	}
	var err error
	pack.Digest, err = digestPack(fstest.MapFS{"__init__.py": {Data: []byte("code")}, "lib/a/a.py": {Data: []byte("a")}, "lib/a/b/b.py": {Data: []byte("b")}})
	must(t, err)

	f.gitHubQuota.Store(2) // The second installation needs no further request.
	expectSkipped(t, p, nil, pack)
	expectSkipped(t, p, nil, pack)
	if stored := InspectComfyUI().Packs[0]; !stored.Equal(pack) {
		t.Errorf("the installation has stored %v", stored)
	}
}

func TestSubmodulesGetThePacksChecks(t *testing.T) {
	p, f := newFakePlan(t)
	f.gitHubQuota.Store(60)
	const public, private, onGitHub = "https://example.com/me/a", "https://nas.test/me/a", "https://github.com/me/a"
	for _, source := range []string{public, private, onGitHub} {
		f.publish(strings.TrimPrefix(source, "https://")+"/archive/"+pinned+".zip", "top/", "a.py", "a")
	}
	moved, changed, absent := f.publishParent("moved", public, public), f.publishParent("changed", public, public), f.publishParent("absent", public, public)
	f.pin("example.com/api/v1/repos/me/moved", commit, "lib/a", commit)
	changed.Digest = strings.Repeat("d", 64)
	f.files.Delete("example.com/api/v1/repos/me/absent/contents/lib/a?ref=" + commit)
	const unpinned = "has the git submodule lib/a, which has another address or commit"
	expectSkipped(t, p, map[string]string{
		"moved": unpinned, "absent": unpinned, "redirected": unpinned, "local": unpinned, "changed": "local changes",
		"private": "lib/a, which is on a host in a private network", "fork": "lib/a, which has a commit that is not on",
	}, moved, changed, absent, f.publishParent("good", public+".git/", public), f.publishParent("redirected", onGitHub, public),
		f.publishParent("local", "/home/me/a", public), f.publishParent("private", private, private), f.publishParent("fork", onGitHub, onGitHub))
}
