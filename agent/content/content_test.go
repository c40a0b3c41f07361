// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package content

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func TestBlockOf(t *testing.T) {
	for name, want := range map[string]string{
		"double_blocks.3.img_attn.qkv.weight":                   "double_blocks.3",
		"model.diffusion_model.single_blocks.37.linear1.weight": "model.diffusion_model.single_blocks.37",
		"transformer_blocks.0.attn.to_out.0.weight":             "transformer_blocks.0",
		"img_in.weight":     "",
		"blocks.7":          "", // a number that nothing follows is a tensor's name
		"0.weight":          "",
		"":                  "",
		"..":                "",
		"txt_mlp.v2.weight": "",
		string(bytes.Repeat([]byte("a"), maxName)) + ".1.weight":   "",
		"lora_unet_double_blocks_0_img_attn_proj.lora_down.weight": "",
	} {
		if got := BlockOf(name); got != want {
			t.Errorf("%.60q is of %q, want %q", name, got, want)
		}
	}
}

// file writes a checkpoint of two blocks and something else, the first block of
// several pieces.
func file(t *testing.T, path string) []byte {
	t.Helper()
	entries := []safetensors.Entry{
		{Name: "blocks.0.a.weight", DType: tensor.F32, Shape: tensor.Shape{1 << 20}},
		{Name: "blocks.0.b.weight", DType: tensor.F32, Shape: tensor.Shape{1<<20 + 5}},
		{Name: "blocks.1.a.weight", DType: tensor.F32, Shape: tensor.Shape{1000}},
		{Name: "img_in.weight", DType: tensor.F32, Shape: tensor.Shape{10}},
	}
	header, size, err := safetensors.Header(entries, nil)
	if err != nil {
		t.Fatal(err)
	}
	b := append(header, make([]byte, int64(size)-int64(len(header)))...)
	for i := len(header); i < len(b); i++ {
		b[i] = byte(i*i>>7 + i)
	}
	if err := os.WriteFile(path, b, 0o600); err != nil {
		t.Fatal(err)
	}
	return b
}

func hash(t *testing.T, path string) (*Content, checkpoint.Stamp) {
	t.Helper()
	var last int64
	c, stamp, err := Hash(t.Context(), path, Options{Progress: func(done, total int64) {
		if done <= last || done > total {
			t.Errorf("progress %d of %d after %d", done, total, last)
		}
		last = done
	}})
	if err != nil {
		t.Fatal(err)
	}
	return c, stamp
}

// TestHash: the same bytes give the same content wherever they lie, a hole is
// found in its block alone, and the digests are those of version 1.
func TestHash(t *testing.T) {
	dir := t.TempDir()
	good, bad := filepath.Join(dir, "good.safetensors"), filepath.Join(dir, "bad.safetensors")
	b := file(t, good)
	a, _ := hash(t, good)
	if err := os.WriteFile(bad, b, 0o600); err != nil {
		t.Fatal(err)
	}
	if c, _ := hash(t, bad); !cmp.Equal(a, c) {
		t.Errorf("a copy has another content: %v", cmp.Diff(a, c))
	}
	clear(b[3_000_000:3_003_000])
	if err := os.WriteFile(bad, b, 0o600); err != nil {
		t.Fatal(err)
	}
	c, _ := hash(t, bad)
	var differ []string
	for i := range a.Blocks {
		if a.Blocks[i] != c.Blocks[i] {
			differ = append(differ, a.Blocks[i].Name)
		}
	}
	if a.ID == c.ID || !cmp.Equal(differ, []string{"blocks.0"}) {
		t.Errorf("a hole in blocks.0 shows in %q, ids %s and %s", differ, a.ID, c.ID)
	}
	const version1 = "e12a22a9a6932e139ae6acde8dc6b27c07ddd65f7ec92eea5dcbff050d401b29"
	if a.ID != version1 {
		t.Errorf("the content is %s, of version 1 it was %s: another way to hash takes another Version", a.ID, version1)
	}
}

// TestHashChanges: a file that is written to, cut or replaced while it is read
// has no content.
func TestHashChanges(t *testing.T) {
	for name, change := range map[string]func(t *testing.T, path string, b []byte) error{
		"written to": func(_ *testing.T, path string, b []byte) error { return os.WriteFile(path, b, 0o600) },
		"cut":        func(_ *testing.T, path string, _ []byte) error { return os.Truncate(path, 1<<20) },
		"replaced": func(t *testing.T, path string, b []byte) error {
			other := filepath.Join(t.TempDir(), "other")
			if runtime.GOOS == "windows" { // an open file can be moved there, but not overwritten
				if err := os.Rename(path, path+".old"); err != nil {
					return err
				}
			}
			return errors.Join(os.WriteFile(other, b, 0o600), os.Rename(other, path))
		},
		"taken away": func(_ *testing.T, path string, _ []byte) error { return os.Remove(path) },
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "a.safetensors")
			b := file(t, path)
			once := make(chan struct{}, 1)
			once <- struct{}{}
			_, _, err := Hash(t.Context(), path, Options{Progress: func(int64, int64) {
				select {
				case <-once:
					if err := change(t, path, b); err != nil {
						t.Error(err)
					}
				default:
				}
			}})
			if changed, ok := errors.AsType[*checkpoint.ChangedError](err); !ok || changed.Path != path {
				t.Errorf("got %v", err)
			}
		})
	}
}

// TestHashEnds: whoever waits or reads gives up when nobody wants the content.
func TestHashEnds(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.safetensors")
	file(t, path)
	ctx, cancel := context.WithCancel(t.Context())
	_, _, err := Hash(ctx, path, Options{Wait: func(ctx context.Context) error {
		cancel()
		<-ctx.Done()
		return ctx.Err()
	}})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}

// TestDir: what was read is known again for as long as the file is untouched;
// what cannot be used says so.
func TestDir(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a\xff.safetensors") // no UTF-8
	file(t, path)
	c, stamp := hash(t, path)
	d := Dir(filepath.Join(t.TempDir(), "content"))
	if got, err := d.Load(stamp); got != nil || err != nil {
		t.Fatalf("an empty folder has %v, %v", got, err)
	}
	if err := d.Save(stamp, c); err != nil {
		t.Fatal(err)
	}
	got, err := d.Load(stamp)
	if err != nil || !cmp.Equal(got, c) {
		t.Fatalf("%v, %v", err, cmp.Diff(got, c))
	}
	for name, change := range map[string]func(*checkpoint.FileStamp){
		"length": func(s *checkpoint.FileStamp) { s.Bytes++ }, "time": func(s *checkpoint.FileStamp) { s.Modified++ },
		"inode": func(s *checkpoint.FileStamp) { s.Inode++ }, "change": func(s *checkpoint.FileStamp) { s.Changed++ },
	} {
		other := append(checkpoint.Stamp{}, stamp...)
		change(&other[0])
		if got, err := d.Load(other); got != nil || err != nil {
			t.Errorf("another %s: got %v, %v", name, got, err)
		}
	}
	for name, text := range map[string]string{
		"empty": "", "cut": `{"version":1,"stamp":[`, "no digest": `{"version":1,"stamp":[],"id":"","blocks":[{"name":"a","digest":"00"}]}`,
		"another id": `{"version":1,"stamp":[],"id":"ab","blocks":[]}`, "a field more": `{"version":1,"more":1}`,
	} {
		if err := os.WriteFile(d.path(path), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := d.Load(stamp); got != nil || err == nil {
			t.Errorf("%s: got %v, %v", name, got, err)
		}
	}
	if err := os.WriteFile(d.path(path), []byte(`{"version":2,"more":1}`), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := d.Load(stamp); got != nil || err != nil {
		t.Errorf("another version: got %v, %v", got, err)
	}
}

func TestInterruptedHashContinuesUnlessTheFileChanged(t *testing.T) {
	for _, isChanged := range []bool{false, true} {
		path := filepath.Join(t.TempDir(), "m.safetensors")
		data, calls := file(t, path), 0
		o := Options{Workers: 1, Partial: &Partial{}, Wait: func(context.Context) error {
			if calls++; calls == 4 {
				return context.Canceled
			}
			return nil
		}}
		if _, _, err := Hash(t.Context(), path, o); !errors.Is(err, context.Canceled) {
			t.Fatalf("the first call ended with %v", err)
		}
		if isChanged {
			data[1<<20]++
			if err := errors.Join(os.WriteFile(path, data, 0o600), os.Chtimes(path, time.Time{}, time.Unix(1e9, 0))); err != nil {
				t.Fatal(err)
			}
		}
		want, _ := hash(t, path)
		got, _, err := Hash(t.Context(), path, o)
		if err != nil || got.ID != want.ID || got.Sums.ID() != want.Sums.ID() {
			t.Fatalf("changed %v: the hashes differ from those of one pass: %v", isChanged, err)
		}
		if reads := calls - 1; !isChanged && reads != len(want.Sums.Pieces) {
			t.Errorf("%d reads for %d pieces", reads, len(want.Sums.Pieces))
		}
	}
}
