// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package source_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/source"
)

func TestMistake(t *testing.T) {
	long := strings.Repeat("é", 400) // whose 512th byte is half a character
	for _, c := range []struct {
		name, begins, want string
		sound              bool
	}{
		{"lfs", "version https://git-lfs.github.com/spec/v1\noid sha256:46\nsize 238\n", "Git LFS pointer", false},
		{"refused", "Access to model x/y is restricted. You must be authenticated to access it.", `text that begins with "Access to model x/y is restricted. You must be authenticated`, false},
		{"page", "\n<!DOCTYPE html><html>please log in</html>", "a web page", false},
		{"byte order mark", "\ufeff<html>", "a web page", false},
		{"json", `{"error":"Invalid username or password."}`, "text that begins with", false},
		{"long text", long, "text that begins with", false},
		{"torch", "PK\x03\x04\x00\x00\x08\x08\x00\x00\x00\x00\x00\x00archive/data.pkl", "a PyTorch file", true},
		{"zip", "PK\x03\x04\x00\x00\x08\x08model/flux.safetensors", "a compressed archive", false},
		{"advice for a pickle", "\x80\x02\x8a", "distorch models convert", true},
		{"pickle", "\x80\x02\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19.", "a Python pickle", true},
		{"zeros", strings.Repeat("\x00", 600), "unfinished download", false},
		{"empty", "", "", false},
		{"binary", "\x01\x02\x03\x04\x05\x06\x07\xff\xfe", "", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := source.DetectWrongFormat(bytes.NewReader([]byte(c.begins)))
			if c.want == "" {
				if err != nil {
					t.Errorf("%v, wanted nothing", err)
				}
				return
			}
			if err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("%v, wanted %q in it", err, c.want)
			}
			if errors.Is(err, source.ErrUnsupported) != c.sound {
				t.Errorf("%v: a sound file of another format: %v, wanted %v", err, !c.sound, c.sound)
			}
		})
	}
}
