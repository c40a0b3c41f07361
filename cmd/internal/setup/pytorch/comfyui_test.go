// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"archive/zip"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/fstest"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

var commit = strings.Repeat("c", 40)

// internet is a local server that answers for every https address.
type internet struct {
	*httptest.Server
	t     *testing.T
	files sync.Map // by host, path and query
	// gitHubQuota is the number of requests that GitHub's API still answers.
	gitHubQuota atomic.Int32
}

func newInternet(t *testing.T) *internet {
	n := &internet{t: t}
	n.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/api.") {
			w.Header().Set("Content-Type", "application/json")
		}
		if strings.HasPrefix(r.URL.Path, "/api.github.com/") && n.gitHubQuota.Add(-1) < 0 {
			w.Header().Set("X-RateLimit-Remaining", "0")
			w.WriteHeader(http.StatusForbidden)
		} else if content, ok := n.files.Load(r.URL.RequestURI()[1:]); ok {
			w.Write(content.([]byte))
		} else {
			http.NotFound(w, r)
		}
	}))
	t.Cleanup(n.Close)
	return n
}

// open treats every host as public, except nas.test.
func (n *internet) open(ctx context.Context, url string, scope fetch.Scope) (io.ReadCloser, error) {
	if !strings.HasPrefix(url, "https://nas.test/") {
		scope = fetch.AllHosts
	}
	return fetch.Open(ctx, n.URL+"/"+strings.TrimPrefix(url, "https://"), scope)
}

// publish serves an archive of files, given as names and contents. A content that begins with -> is a link.
func (n *internet) publish(address, top string, files ...string) wheel {
	var archive bytes.Buffer
	w := zip.NewWriter(&archive)
	for file := range slices.Chunk(files, 2) {
		header := &zip.FileHeader{Name: top + file[0]}
		if strings.HasPrefix(file[1], "->") {
			header.SetMode(fs.ModeSymlink)
		}
		entry, err := w.CreateHeader(header)
		must(n.t, err)
		io.WriteString(entry, file[1])
	}
	must(n.t, w.Close())
	n.files.Store(address, archive.Bytes())
	return wheel{url: n.URL + "/" + address, sha256: fmt.Sprintf("%x", sha256.Sum256(archive.Bytes()))}
}

func (n *internet) publishComfyUI(version string) {
	n.publish("github.com/Comfy-Org/ComfyUI/archive/refs/tags/v"+version+".zip", "ComfyUI/", "main.py", version, "requirements.txt", "torch\neinops\n")
}

// publishPack returns a pack in git whose digest is that of the file __init__.py with the content "code".
func (n *internet) publishPack(name string, files ...string) recipe.Pack {
	n.publish("example.com/me/"+name+"/archive/"+commit+".zip", name+"-c/", files...)
	digest, err := digestPack(fstest.MapFS{"__init__.py": {Data: []byte("code")}})
	must(n.t, err)
	return recipe.Pack{Source: "https://example.com/me/" + name, Revision: commit, Digest: digest}
}

type exitCode int

func (e exitCode) Error() string { return fmt.Sprint("exit status ", int(e)) }
func (e exitCode) ExitCode() int { return int(e) }

// fakePrograms imitates uv and ComfyUI. Its index has every package in version 1, except "absent".
type fakePrograms struct {
	*internet
	resolved, unpacked string // the inputs of the latest calls
}

func (f *fakePrograms) execute(cmd *exec.Cmd) ([]byte, error) {
	input, _ := io.ReadAll(cmd.Stdin)
	switch text := string(input); {
	case cmd.Args[1] == "venv":
		return nil, os.MkdirAll(filepath.Join(cmd.Args[2], "lib/python3.14/site-packages"), 0o755)
	case cmd.Args[2] == "install":
		f.unpacked = text
	case cmd.Args[2] == "compile":
		f.resolved = text
		if strings.Contains(text, "absent") || strings.Contains(text, "torch==1\n") && strings.Contains(text, "torch>1") {
			return nil, exitCode(exitUnsatisfiable)
		}
		var list bytes.Buffer
		for _, name := range []string{"torch", "einops", "gguf"} {
			if strings.Contains(text, name) {
				w := f.publish(name+".whl", "", name, "")
				fmt.Fprintf(&list, "[[packages]]\nname = %q\nversion = '1'\nwheels = [{url = %q, hashes = {sha256 = %q}}]\n", name, w.url, w.sha256)
			}
		}
		return list.Bytes(), nil
	case strings.HasSuffix(cmd.Args[2], "describe_guest.py"):
		var offer Offer
		offer.Setup.Packs = map[string]string{}
		for _, name := range cmd.Args[slices.Index(cmd.Args, "--whitelist-custom-nodes")+1:] {
			if name != "broken" {
				offer.Setup.Packs[name] = name
			}
		}
		content, _ := json.Marshal(offer)
		user := filepath.Join(filepath.Dir(cmd.Args[3]), "user")
		return nil, errors.Join(os.MkdirAll(user, 0o755), os.WriteFile(filepath.Join(user, "distorch-guest.json"), content, 0o644))
	}
	return nil, nil
}

func newFakePlan(t *testing.T) (Plan, *fakePrograms) {
	useNewHome(t)
	t.Setenv("UV_FIND_LINKS", "")
	f := &fakePrograms{internet: newInternet(t)}
	f.publishComfyUI("0.50.0")
	return Plan{
		dir: Inspect().Dir, candidates: []candidate{{}}, open: f.open, execute: f.execute,
		uv:        f.publish("uv.whl", "uv-"+uvVersion+".data/scripts/", "uv", "", "uv.exe", ""),
		readSpace: func(string) (int64, int64, error) { return 1e11, 1e12, nil },
	}, f
}

func TestComfyUIIsInstalledWithTheUsablePacks(t *testing.T) {
	p, f := newFakePlan(t)
	listed := f.publishPack("listed")
	listed.Source, listed.Revision = "listed", "1.2.3"
	f.publish("cdn.example.com/node.zip", "", "__init__.py", "code")
	f.files.Store("api.comfy.org/nodes/listed/install?version=1.2.3", []byte(`{"downloadUrl": "https://cdn.example.com/node.zip"}`))
	f.files.Store("api.comfy.org/nodes/local/install?version=1.2.3", []byte(`{"downloadUrl": "file:///node.zip"}`))
	needs := func(name, requirements string) recipe.Pack {
		return f.publishPack(name, "__init__.py", "code", "requirements.txt", requirements, "link", "->..")
	}
	r := recipe.Recipe{Version: "0.50.0", Packs: []recipe.Pack{
		listed, {Source: "local", Revision: "1.2.3"}, {Source: "https://example.com/me/private", Revision: commit},
		f.publishPack("changed", "__init__.py", "other code"), f.publishPack("escaping", "../../outside.py", "code"),
		needs("broken", ""), needs("newer", "torch>1"), needs("unbuilt", "absent"),
		needs("good", "gguf>=1 # comment\r\n--extra-index-url https://example.com\ntorch @ https://example.com/t.whl\ngit+https://example.com/a\n-e .\nlocal.whl"),
	}}
	must(t, p.InstallComfyUI(t.Context(), r, ignoreProgress))

	c := InspectComfyUI()
	for name, want := range map[string]string{
		"listed": "", "good": "", "local": "no usable zip", "private": "is not public", "changed": "local changes",
		"escaping": "no usable zip", "broken": "fails when ComfyUI imports it", "newer": "would replace PyTorch", "unbuilt": "no build for this PC",
	} {
		if got := c.Skipped[name]; !strings.Contains(got, want) || (got == "") != (want == "") || exists(c.packFolder(name), ".") != (want == "") {
			t.Errorf("%s: got %q, want %q", name, got, want)
		}
	}
	if want := "torch==1\ntorch\neinops\ngguf>=1\n"; f.resolved != want {
		t.Errorf("uv has resolved %q, want %q", f.resolved, want)
	}
	if strings.Contains(f.unpacked, "torch") || !strings.Contains(f.unpacked, "gguf==1") {
		t.Errorf("ComfyUI's environment got %q", f.unpacked)
	}
	link, err := os.ReadFile(filepath.Join(c.venv(), "lib/python3.14/site-packages/distorch-pytorch.pth"))
	if err != nil || !strings.Contains(string(link), `"../../../../lib/python3.14/site-packages"`) {
		t.Errorf("the link to PyTorch is %q: %v", link, err)
	}
	command := c.GuestCommand(true, "")
	if c.ID() != r.ID() || !c.HasPacks() || !exists(command[2], "") || !exists(command[4], "") || exists(c.packFolder("good"), "link") || exists(p.dir, scratchDir) {
		t.Errorf("the installation %+v with the command %q is incomplete, or has further files", c, command)
	}
}

func TestFailedUpdateKeepsTheInstallation(t *testing.T) {
	p, f := newFakePlan(t)
	first, next := recipe.Recipe{Version: "0.50.0"}, recipe.Recipe{Version: "0.51.0"}
	must(t, p.InstallComfyUI(t.Context(), first, ignoreProgress))
	expectError(t, p.InstallComfyUI(t.Context(), next, ignoreProgress), "has no release 0.51.0. Update")
	f.publishComfyUI("0.51.0")

	offline, full := p, p
	offline.open = func(context.Context, string, fetch.Scope) (io.ReadCloser, error) { return nil, errors.New("no route") }
	expectError(t, offline.InstallComfyUI(t.Context(), next, ignoreProgress), "cannot download ComfyUI 0.51.0. Check the internet")
	full.readSpace = func(string) (int64, int64, error) { return 1e8, 1e12, nil }
	expectError(t, full.InstallComfyUI(t.Context(), next, ignoreProgress), "Free at least 400")
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	expectError(t, p.InstallComfyUI(ctx, next, func(r screen.Progress) {
		if r.Text == "Choosing packages" {
			expectError(t, p.InstallComfyUI(ctx, next, ignoreProgress), "another distorch is installing")
			interrupt()
		}
	}), context.Canceled.Error())
	previous := InspectComfyUI()
	if previous.ID() != first.ID() || !exists(previous.offerFile(), "") || exists(p.path(comfyUIDir), "2") {
		t.Fatalf("after the failures: %+v", previous)
	}

	must(t, p.InstallComfyUI(t.Context(), next, ignoreProgress))
	DeleteOldComfyUIs()
	if c := InspectComfyUI(); c.ID() != next.ID() || exists(previous.folder(), "") {
		t.Errorf("after the update: %+v", c)
	}
	must(t, DeleteComfyUI())
	if InspectComfyUI().Version != "" || !Inspect().IsComplete {
		t.Error("the deletion must remove ComfyUI, and keep PyTorch")
	}
}

func TestUpdateKeepsTheOwnersModels(t *testing.T) {
	p, f := newFakePlan(t)
	packs := []recipe.Pack{f.publishPack("good", "__init__.py", "code"), f.publishPack("flaky", "__init__.py", "code")}
	must(t, p.InstallComfyUI(t.Context(), recipe.Recipe{Version: "0.50.0", Packs: packs}, ignoreProgress))
	old, drive := InspectComfyUI(), t.TempDir()
	isKept := map[string]bool{
		"models/ultralytics/bbox/face.pt": true, "models/LLM/florence/vocab.txt": true, "models/configs/v1.yaml": true,
		"custom_nodes/good/ckpts/pose.ONNX": true, "custom_nodes/flaky/rife.pth": true, "custom_nodes/good/old.yaml": false,
		"custom_nodes/good/hf/model.bin": true, "custom_nodes/good/hf/config.json": true, "custom_nodes/good/hf/old.py": false,
	}
	for name := range isKept {
		path := filepath.Join(old.source(), name)
		must(t, errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte("old"), 0o644)))
	}
	must(t, os.WriteFile(filepath.Join(drive, "sam.pth"), nil, 0o644))
	isKept["models/sams/sam.pth"] = os.Symlink(drive, filepath.Join(old.source(), "models", "sams")) == nil // Windows needs a privilege.
	f.publish("github.com/Comfy-Org/ComfyUI/archive/refs/tags/v0.51.0.zip", "ComfyUI/",
		"main.py", "", "models/configs/v1.yaml", "new", "models/sams/put_models_here", "")
	f.files.Delete("example.com/me/flaky/archive/" + commit + ".zip")
	must(t, p.InstallComfyUI(t.Context(), recipe.Recipe{Version: "0.51.0", Packs: packs}, ignoreProgress))

	c := InspectComfyUI()
	obstacle := filepath.Join(c.source(), "models", "LLM")
	must(t, os.WriteFile(obstacle, nil, 0o644))
	if DeleteOldComfyUIs(); !exists(old.source(), "models/LLM/florence/vocab.txt") {
		t.Fatal("a file that could not be moved is lost")
	}
	must(t, os.Remove(obstacle))
	DeleteOldComfyUIs()
	for name, want := range isKept {
		if exists(c.source(), name) != want {
			t.Errorf("%s: kept is %t, want %t", name, !want, want)
		}
	}
	if config, _ := os.ReadFile(filepath.Join(c.source(), "models/configs/v1.yaml")); string(config) != "new" || exists(old.folder(), "") {
		t.Errorf("the release's own file has %q, or the earlier installation remains", config)
	}
}

// A killed installer leaves its folder, and the next attempt must use none of those files.
func TestInstallationRestartsAfterAKill(t *testing.T) {
	p, f := newFakePlan(t)
	r := recipe.Recipe{Version: "0.50.0", Packs: []recipe.Pack{f.publishPack("good", "__init__.py", "code")}}
	must(t, p.Install(t.Context(), ignoreProgress))
	killed := ComfyUI{Number: 1, environment: p.dir}
	must(t, errors.Join(os.MkdirAll(killed.packFolder("declined"), 0o755), os.WriteFile(filepath.Join(killed.source(), "main.py"), nil, 0o644)))
	if c := InspectComfyUI(); c.Version != "" {
		t.Fatalf("an incomplete installation counts: %+v", c)
	}
	must(t, p.InstallComfyUI(t.Context(), r, ignoreProgress))
	if c := InspectComfyUI(); c.ID() != r.ID() || !c.HasPacks() || exists(killed.packFolder("declined"), ".") {
		t.Errorf("after the second attempt: %+v", c)
	}
}

func TestNetworkLostAfterComfyUIsDownloadKeepsThePacks(t *testing.T) {
	p, f := newFakePlan(t)
	first := recipe.Recipe{Version: "0.50.0", Packs: []recipe.Pack{f.publishPack("good", "__init__.py", "code")}}
	must(t, p.InstallComfyUI(t.Context(), first, ignoreProgress))
	f.publishComfyUI("0.51.0")
	expectError(t, p.InstallComfyUI(t.Context(), recipe.Recipe{Version: "0.51.0", Packs: first.Packs}, func(r screen.Progress) {
		if r.Text == "Downloading good" {
			f.Close()
		}
	}), "Check the internet connection")
	if c := InspectComfyUI(); c.ID() != first.ID() || !c.HasPacks() || !exists(c.packFolder("good"), "__init__.py") {
		t.Errorf("after the failure: %+v", c)
	}
}

func TestUpgradeReplacesTheOwnPackOffline(t *testing.T) {
	p, f := newFakePlan(t)
	must(t, p.InstallComfyUI(t.Context(), recipe.Recipe{Version: "0.50.0"}, ignoreProgress))
	c := InspectComfyUI()
	c.OwnPackDigest = "of an earlier release"
	must(t, errors.Join(c.save(), os.WriteFile(filepath.Join(c.packFolder(recipe.OwnPack), "old.py"), nil, 0o644)))
	f.Close()
	must(t, p.RefreshOwnPack(t.Context()))
	if c = InspectComfyUI(); !c.HasCurrentPack() || exists(c.packFolder(recipe.OwnPack), "old.py") {
		t.Errorf("after the upgrade: %+v", c)
	}
}

// The node pack's test_origins.py expects the same digest for these files.
func TestDigestIsTheNodePacks(t *testing.T) {
	pack := fstest.MapFS{}
	for _, name := range []string{"a/b.py", "a.py", "tests/c.py", ".hidden/d.py", "e.txt"} {
		pack[name] = &fstest.MapFile{Data: []byte(name + "\r\n")}
	}
	if got, err := digestPack(pack); err != nil || got != "51ab87dc46edde77e8f273ca3770f2e01114fd6e03fad3eb1c548515d0575232" {
		t.Errorf("got %s, %v", got, err)
	}
}
