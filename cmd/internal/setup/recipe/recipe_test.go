// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recipe

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

var commit, digest = strings.Repeat("c", 40), strings.Repeat("d", 64)

func TestReportedPacksAreValidated(t *testing.T) {
	const noAddress = "neither a repository's https address"
	for _, c := range []struct{ source, revision, digest, want string }{
		{"https://github.com/city96/ComfyUI-GGUF.git", commit, digest, ""},
		{"https://git.example.com:8443/group/team/pack", commit, digest, ""},
		{"comfyui-kjnodes", "1.2.3", digest, ""},
		{"", "", "", "has no known origin; install it again"},
		{"/home/me/pack", commit, digest, noAddress},
		{`C:\packs\pack`, commit, digest, noAddress},
		{"../pack", "1.0.0", digest, noAddress},
		{"file:///home/me/pack", commit, digest, noAddress},
		{"--upload-pack=x", commit, digest, noAddress},
		{"-pack", "1.0.0", digest, noAddress},
		{"http://github.com/a/pack", commit, digest, noAddress},
		{"https://github.com/a/-pack", commit, digest, noAddress},
		{"https://github.com/a/../b/pack", commit, digest, noAddress},
		{"https://github.com@example.com/a/pack", commit, digest, noAddress},
		{"https://192.0.2.1/a/pack", commit, digest, noAddress},
		{"https://localhost/a/pack", commit, digest, noAddress},
		{"https://github.com/a/pack\n", commit, digest, noAddress},
		{"https://github.com/a/pack.git.git", commit, digest, "ends in .git"},
		{"pack.git.git", "1.0.0", digest, "ends in .git"},
		{"https://github.com/a/pack/raw/" + commit, commit, digest, "not a repository's"},
		{"https://raw.githubusercontent.com/a/pack/" + commit, commit, digest, "not a repository's"},
		{"https://github.com:0443/a/pack", commit, digest, "not a repository's"},
		{"https://github.com/a/pack", "main", digest, "no full commit"},
		{"https://github.com/a/pack", commit, "", "no digest"},
		{"https://github.com/a/pack", commit, "updated", "restart ComfyUI there."},
		{"https://github.com/a/Distorch", commit, digest, "needs the folder"},
		{"pack", "1.0&x=1", digest, "no valid version"},
		{"pack", "1.0.0", "", "no valid digest"},
	} {
		reported := &pb.ClientPack{Name: "a b\x1b", Source: c.source, Revision: c.revision, Digest: c.digest}
		r, err := ReadReport(&pb.ClientComfyUI{Version: "0.50.0", Packs: []*pb.ClientPack{reported}})
		if refusal := r.Refusals["a_b_"]; err != nil || !strings.Contains(refusal, c.want) || (len(r.Packs) == 1) != (c.want == "") {
			t.Errorf("%+v: got %+v, %v", c, r, err)
		}
		if again, err := Parse(r.Version, r.ListPacks()); err != nil || again.ID() != r.ID() {
			t.Errorf("%+v: its settings give %+v, %v", c, again, err)
		}
	}
}

func TestOnlyReleasesAreAccepted(t *testing.T) {
	for version, isValid := range map[string]bool{"0.48.0": true, "1.0.0": true, "0.47.9": false, "": false, commit: false, "0.50.0/../x": false} {
		if _, err := ReadReport(&pb.ClientComfyUI{Version: version}); (err == nil) != isValid {
			t.Errorf("%q: %v", version, err)
		}
	}
}

func TestIDCoversEveryPack(t *testing.T) {
	id := func(packs ...string) string {
		r, err := Parse("0.50.0", packs)
		if err != nil {
			t.Fatal(err)
		}
		return r.ID()
	}
	a, b := "https://example.com/x/a@"+commit, "b@1.0.0#"+digest
	if id(a, b) != id(b, a) || id(a, b) == id(a) || id(a, b) == id(a, "b@1.0.1#"+digest) {
		t.Error("the ID must depend on the packs, and not on their order")
	}
	if _, err := Parse("0.50.0", []string{a, "A@1.0.0#" + digest}); err == nil {
		t.Error("two packs got one folder")
	}
}

func TestSubmodulesAreValidatedAndListed(t *testing.T) {
	const address, noAddress, noFolder = "https://github.com/b/lib", "lib, which has no https address", "without a valid folder"
	for _, c := range []struct{ path, source, revision, want string }{
		{"lib", address + ".git", commit, ""},
		{"lib", "", "", noAddress},
		{"lib", "/home/me/lib", commit, noAddress},
		{"lib", "--upload-pack=x", commit, noAddress},
		{"lib", "https://192.0.2.1/b/lib", commit, noAddress},
		{"lib", "registry-id", "1.0.0", noAddress},
		{"lib", "https://raw.githubusercontent.com/b/lib", commit, "not a repository's"},
		{"lib", address, "main", "no full commit"},
		{"../lib", address, commit, noFolder},
		{"/lib", address, commit, noFolder},
		{`a\lib`, address, commit, noFolder},
		{".git", address, commit, noFolder},
		{"a,b;c", address, commit, noFolder},
		{"LIB/_inner", address, commit, noFolder},
	} {
		reported := &pb.ClientPack{Name: "a", Source: "https://github.com/a/pack", Revision: commit, Digest: digest, Submodules: []*pb.ClientSubmodule{
			{Path: "lib/_inner", Source: address, Revision: commit}, {Path: c.path, Source: c.source, Revision: c.revision},
		}}
		r, err := ReadReport(&pb.ClientComfyUI{Version: "0.50.0", Packs: []*pb.ClientPack{reported}})
		if err != nil || !strings.Contains(r.Refusals["a"], c.want) || (len(r.Packs) == 1) != (c.want == "") {
			t.Fatalf("%+v: got %+v, %v", c, r, err)
		}
		if c.want != "" {
			if _, err := ParsePack(reported.Source + "@" + commit + ";lib/_inner=" + address + "@" + commit + ";" + c.path + "=" + c.source + "@" + c.revision); err == nil {
				t.Errorf("%+v: it is valid as a setting", c)
			}
			continue
		}
		if items := r.Items(); len(items) != 4 || items[2] != "The git submodule pack/lib from "+address+", commit "+commit {
			t.Errorf("the consent lists %q", items)
		}
		again, err := Parse(r.Version, r.ListPacks())
		if err != nil || again.ID() != r.ID() {
			t.Fatalf("its settings give %+v, %v", again, err)
		}
		if again.Packs[0].Submodules[0].Revision = digest; again.ID() == r.ID() {
			t.Error("the ID must depend on the submodules")
		}
	}
}
