// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/registry"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/remote"
)

const (
	testVersion = "0.3.0+abcdef"
	chartYAML   = "apiVersion: v2\nname: distorch\nversion: 0.3.0+abcdef\nappVersion: 0.3.0+abcdef\nkeywords: [gpu]\n"
)

// archive makes an image of a program for these platforms.
func archive(t *testing.T, binary string, platforms ...string) (file string) {
	t.Helper()
	dir := t.TempDir()
	for name, source := range map[string]string{program: binary, nvmlProgram: own(t)} { // No test runs the NVML build.
		content, err := os.ReadFile(source)
		if err != nil {
			t.Fatal(err)
		}
		write(t, filepath.Join(dir, name), content)
	}
	write(t, filepath.Join(dir, "usr", "share", "doc", program, "LICENSE"), []byte("terms"))
	file = filepath.Join(t.TempDir(), "image.tar")
	args := []string{"build", "-name", "registry.test/ai/distorch", "-version", testVersion, "-time", "1790000000", "-out", file}
	for _, p := range platforms {
		args = append(args, p+"="+dir)
	}
	if err := run(t.Context(), io.Discard, args); err != nil {
		t.Fatal(err)
	}
	return file
}

func write(t *testing.T, path string, content []byte) {
	t.Helper()
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, content, 0o600)); err != nil {
		t.Fatal(err)
	}
}

// own is this test's program, for what needs any.
func own(t *testing.T) string {
	t.Helper()
	path, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// TestRuns runs distorch from nothing but the image's layers, as the image's user
// where the test may change to it.
func TestRuns(t *testing.T) {
	binary := os.Getenv("DISTORCH_BIN")
	if binary == "" {
		t.Fatal("DISTORCH_BIN names no program; `make test-image` builds one and sets it")
	}
	index, err := unpack(archive(t, binary, "linux/"+runtime.GOARCH), t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	manifest, err := index.IndexManifest()
	if err != nil {
		t.Fatal(err)
	}
	img, err := index.Image(manifest.Manifests[0].Digest)
	if err != nil {
		t.Fatal(err)
	}
	config, err := img.ConfigFile()
	if err != nil {
		t.Fatal(err)
	}
	if config.Config.User != "65532:65532" || config.OS != "linux" || config.Architecture != runtime.GOARCH {
		t.Errorf("config %+v of %s/%s", config.Config, config.OS, config.Architecture)
	}
	root := t.TempDir()
	layers := mutate.Extract(img)
	defer layers.Close()
	if err := unpackTar(layers, root); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), filepath.Join(root, config.Config.Entrypoint[0]), "version")
	cmd.Env = config.Config.Env
	if os.Getuid() == 0 {
		cmd.Path, cmd.Dir = config.Config.Entrypoint[0], config.Config.WorkingDir
		cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: root, Credential: &syscall.Credential{Uid: user, Gid: user}}
	}
	said, err := cmd.CombinedOutput()
	if err != nil || !bytes.HasPrefix(said, []byte("version ")) {
		t.Errorf("the program says %q (%v)", said, err)
	}
}

func TestFiles(t *testing.T) {
	index, err := unpack(archive(t, own(t), "linux/arm64"), t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	manifest, err := index.IndexManifest()
	if err != nil {
		t.Fatal(err)
	}
	img, err := index.Image(manifest.Manifests[0].Digest)
	if err != nil {
		t.Fatal(err)
	}
	layers := mutate.Extract(img)
	defer layers.Close()
	var listed []string
	for r := tar.NewReader(layers); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		if h.Typeflag == tar.TypeDir && h.Mode == 0o755 {
			continue
		}
		listed = append(listed, fmt.Sprintf("%04o %d:%d %s", h.Mode, h.Uid, h.Gid, h.Name))
		if strings.HasSuffix(h.Name, ".spdx.json") {
			var doc spdxDocument
			if err := json.NewDecoder(r).Decode(&doc); err != nil {
				t.Fatal(err)
			}
			if len(doc.Packages) < 5 || len(doc.Relationships) != len(doc.Packages) || doc.Packages[0].Version != testVersion {
				t.Errorf("the SBOM has %d packages, %d relationships and version %q", len(doc.Packages), len(doc.Relationships), doc.Packages[0].Version)
			}
		}
	}
	want := []string{
		"0644 0:0 etc/group", "0644 0:0 etc/passwd", "0644 0:0 etc/ssl/certs/ca-certificates.crt",
		"0644 0:0 usr/share/doc/distorch/distorch.spdx.json", "1777 0:0 tmp", "0700 65532:65532 var/lib/distorch",
		"0755 0:0 distorch", "0755 0:0 distorch-nvml", "0644 0:0 usr/share/doc/distorch/LICENSE",
	}
	if diff := cmp.Diff(want, listed); diff != "" {
		t.Error(diff)
	}
}

func TestSameBytes(t *testing.T) {
	var all [2][]byte
	for i := range all {
		var err error
		if all[i], err = os.ReadFile(archive(t, own(t), "linux/amd64")); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(all[0], all[1]) {
		t.Error("two archives of the same files differ")
	}
}

// packChart makes a chart of one file.
func packChart(t *testing.T, name, text string) (file string) {
	t.Helper()
	var packed bytes.Buffer
	z := gzip.NewWriter(&packed)
	w := tar.NewWriter(z)
	if err := w.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: name, Size: int64(len(text)), Mode: 0o644}); err != nil {
		t.Fatal(err)
	}
	_, err := io.WriteString(w, text)
	if err := errors.Join(err, w.Close(), z.Close()); err != nil {
		t.Fatal(err)
	}
	file = filepath.Join(t.TempDir(), "chart.tgz")
	write(t, file, packed.Bytes())
	return file
}

func TestPush(t *testing.T) {
	server := httptest.NewServer(registry.New())
	defer server.Close()
	host := strings.TrimPrefix(server.URL, "http://")
	image, chart := archive(t, own(t), "linux/amd64", "linux/arm64"), packChart(t, "distorch/Chart.yaml", chartYAML)
	var said strings.Builder
	if err := run(t.Context(), &said, []string{"push", "-registry", "oci://" + host + "/ai/", "-image", image, "-chart", chart}); err != nil {
		t.Fatal(err)
	}
	index, err := remote.Index(reference(t, host+"/ai/distorch:0.3.0_abcdef"))
	if err != nil {
		t.Fatal(err)
	}
	digest, err := index.Digest()
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"/ai/distorch:0.3.0_abcdef@" + digest.String(), "helm install distorch oci://" + host + "/ai/charts/distorch --version 0.3.0+abcdef -f values.yaml --plain-http\n"} {
		if !strings.Contains(said.String(), want) {
			t.Errorf("it says %q, not %s", said.String(), want)
		}
	}
	manifest, err := index.IndexManifest()
	if err != nil {
		t.Fatal(err)
	}
	var platforms []string
	for _, m := range manifest.Manifests {
		platforms = append(platforms, m.Platform.String())
	}
	if diff := cmp.Diff([]string{"linux/amd64", "linux/arm64"}, platforms); diff != "" {
		t.Error(diff)
	}
	checkChart(t, reference(t, host+"/ai/charts/distorch:0.3.0_abcdef"), chart)
}

func reference(t *testing.T, s string) name.Reference {
	t.Helper()
	ref, err := name.ParseReference(s)
	if err != nil {
		t.Fatal(err)
	}
	return ref
}

// checkChart holds a pushed chart against its file and what Helm asks for.
func checkChart(t *testing.T, at name.Reference, file string) {
	t.Helper()
	img, err := remote.Image(at)
	if err != nil {
		t.Fatal(err)
	}
	manifest, err := img.Manifest()
	if err != nil {
		t.Fatal(err)
	}
	if manifest.Config.MediaType != chartConfig || len(manifest.Layers) != 1 || manifest.Layers[0].MediaType != chartContent {
		t.Fatalf("the chart's manifest is %+v", manifest)
	}
	packed, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if want, _, err := v1.SHA256(bytes.NewReader(packed)); err != nil || manifest.Layers[0].Digest != want {
		t.Errorf("the registry has a chart %s, not %s (%v)", manifest.Layers[0].Digest, want, err)
	}
	config, err := img.RawConfigFile()
	if err != nil {
		t.Fatal(err)
	}
	var meta map[string]any
	if err := json.Unmarshal(config, &meta); err != nil {
		t.Fatal(err)
	}
	want := map[string]any{"apiVersion": "v2", "name": "distorch", "version": testVersion, "appVersion": testVersion, "keywords": []any{"gpu"}}
	if diff := cmp.Diff(want, meta); diff != "" {
		t.Error(diff)
	}
}

func TestRefuses(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }))
	defer server.Close()
	host := strings.TrimPrefix(server.URL, "http://")
	image, chart := archive(t, own(t), "linux/amd64"), packChart(t, "distorch/Chart.yaml", chartYAML)
	noChart, text := packChart(t, "distorch/values.yaml", ""), filepath.Join(t.TempDir(), "text")
	write(t, text, []byte("no archive"))
	for want, args := range map[string][]string{
		"want build or push":                      {"pull"},
		"OS/ARCH=DIR are needed":                  {"build", "-name", "x"},
		`"linux/amd64": want OS/ARCH=DIR`:         {"build", "-name", "x", "-version", "1", "-out", text + "2", "linux/amd64"},
		"-registry, -image and -chart are needed": {"push", "-image", image},
		`"ai" begins with no host`:                {"push", "-registry", "ai", "-image", image, "-chart", chart},
		"text: gzip: invalid header":              {"push", "-registry", host, "-image", image, "-chart", text},
		"it has no Chart.yaml":                    {"push", "-registry", host, "-image", image, "-chart", noChart},
		"unpack " + text:                          {"push", "-registry", host, "-image", text, "-chart", chart},
		"log in with `docker login " + host:       {"push", "-registry", host, "-image", image, "-chart", chart},
	} {
		if err := run(t.Context(), io.Discard, args); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v, want %q", args, err, want)
		}
	}
}
