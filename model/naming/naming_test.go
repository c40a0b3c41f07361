// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package naming

import (
	"slices"
	"testing"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"
)

func ids(found []Model) (out []string) {
	for _, m := range found {
		out = append(out, m.ID)
	}
	return out
}

func TestFind(t *testing.T) {
	all := []Model{
		{"1", "diffusion_pytorch_model.safetensors", []string{"/data/krea/diffusion_pytorch_model.safetensors"}},
		{"2", "diffusion_pytorch_model.safetensors", []string{`D:\models\flux\diffusion_pytorch_model.safetensors`}},
		{"3", "demo.safetensors", []string{"/m/demo.safetensors", "/m/FLUX1-krea.safetensors"}},
		{"4", "old.safetensors", nil},
		{"5", "old.safetensors", []string{"/m/old.safetensors"}},
		{"6", "big-00001-of-00003.gguf", []string{"/m/big-00001-of-00003.gguf"}},
		{"7", "gone.safetensors", nil},
	}
	for ref, want := range map[string][]string{
		"3":                            {"3"},
		"demo":                         {"3"},
		"demo.safetensors":             {"3"},
		"FLUX1-krea":                   {"3"},
		"other/place/demo":             nil,
		"diffusion_pytorch_model":      {"1", "2"},
		"krea/diffusion_pytorch_model": {"1"},
		`flux\diffusion_pytorch_model`: {"2"},
		"flux/diffusion_pytorch_model.safetensors": {"2"},
		"wan/diffusion_pytorch_model":              nil,
		"rea/diffusion_pytorch_model":              nil,
		"old":                                      {"5"}, // the other has no file any more
		"gone":                                     {"7"},
		"big":                                      {"6"},
		"big-00001-of-00003":                       {"6"},
		"":                                         nil,
		"/":                                        nil,
		"dem":                                      nil,
	} {
		if got := ids(Find(all, ref)); !slices.Equal(got, want) {
			t.Errorf("%q means %v, want %v", ref, got, want)
		}
	}
	want := map[string]string{
		"1": "krea/diffusion_pytorch_model.safetensors", "2": "flux/diffusion_pytorch_model.safetensors", "3": "demo.safetensors",
		"4": "old.safetensors", "5": "old.safetensors", "6": "big-00001-of-00003.gguf", "7": "gone.safetensors",
	}
	if diff := cmp.Diff(want, Names(all)); diff != "" {
		t.Errorf("names (-want +got):\n%s", diff)
	}
}

func TestNamesTakeTheFewestFoldersAndFindTheirModel(t *testing.T) {
	all := []Model{
		{"1", "x.safetensors", []string{"/a/one/models/x.safetensors"}},
		{"2", "x.safetensors", []string{"/a/two/models/x.safetensors"}},
		{"3", "was.safetensors", []string{"/a/renamed.safetensors"}},
		{"4", "y.safetensors", []string{"/same/y.safetensors"}},
		{"5", "y.safetensors", []string{"/same/y.safetensors"}}, // other content on another node
	}
	names := Names(all)
	want := map[string]string{"1": "one/models/x.safetensors", "2": "two/models/x.safetensors", "3": "renamed.safetensors", "4": "y.safetensors", "5": "y.safetensors"}
	if diff := cmp.Diff(want, names); diff != "" {
		t.Errorf("names (-want +got):\n%s", diff)
	}
	for _, id := range []string{"1", "2", "3"} {
		if got := ids(Find(all, names[id])); !slices.Equal(got, []string{id}) {
			t.Errorf("%s means %v, want %s", names[id], got, id)
		}
	}
}

func TestOneOf(t *testing.T) {
	all := []Model{
		{"1", "x.safetensors", []string{"/m/krea/x.safetensors"}},
		{"2", "x.safetensors", []string{`D:\m\wan\x.safetensors`}},
		{"3", "y.safetensors", []string{"/same/y.safetensors"}},
		{"4", "y.safetensors", []string{"/same/y.safetensors"}},
	}
	for ref, want := range map[string]string{
		"x": "name one with its folder: krea/x.safetensors, wan/x.safetensors",
		"y": "name one by its id: 3, 4",
	} {
		if got := Disambiguate(all, Find(all, ref), ""); got != want {
			t.Errorf("%s: %s, want %s", ref, got, want)
		}
	}
}

func TestPrintable(t *testing.T) {
	for in, want := range map[string]string{
		"modèle.safetensors":        "modèle.safetensors",
		"mod\xe8le.safetensors":     "mod%E8le.safetensors",
		"a\nb\x1b[31m.gguf":         "a%0Ab%1B[31m.gguf",
		"\u202efdp.safetensors":     "%E2%80%AEfdp.safetensors",
		"100%.safetensors":          "100%.safetensors",
		"\xff\xfe":                  "%FF%FE",
		"crème brûlée \u2764\ufe0f": "crème brûlée \u2764\ufe0f",
	} {
		got := Printable(in)
		if got != want || !utf8.ValidString(got) || Printable(got) != got {
			t.Errorf("%q is shown as %q, want %q", in, got, want)
		}
	}
}

// TestMatchAccents: a name is the same whether its accents are parts of letters or not.
func TestMatchAccents(t *testing.T) {
	const composed, apart = "mod\u00e8le", "mode\u0300le"
	if Match("/m/"+apart+".gguf", composed) == 0 || Match("/m/"+composed+".gguf", apart) == 0 {
		t.Error("spellings of one name are two")
	}
}

// TestMatchUnfinished: the name of a download that has not ended is the file's.
func TestMatchUnfinished(t *testing.T) {
	for file, want := range map[string]bool{
		"/m/flux.safetensors.part": true, "/m/flux.gguf.crdownload": true, "/m/flux.ckpt": true, "/m/flux.tar.gz": false, "/m/flux.fp8.safetensors": false,
	} {
		if Match(file, "flux") > 0 != want {
			t.Errorf("flux names %s: %v", file, !want)
		}
	}
}

func TestAdviceListsTheFilesThatMatch(t *testing.T) {
	all := []Model{
		{"1", "flux.sft", []string{"/m/flux.sft", "/m/x/v.sft", "/m/a.sft", "/m/x/b.sft"}},
		{"2", "unet.sft", []string{"/m/unet.sft", "/m/y/v.sft", "/m/a.gguf", "/m/w/b.sft", "/n/x/b.sft"}},
	}
	for ref, want := range map[string]string{
		"v.sft": "name one with its folder: x/v.sft, y/v.sft",
		"a":     "name one with its extension: a.gguf, a.sft",
		"b":     "name one with its folder: m/x/b.sft, w/b.sft",
	} {
		if got := Disambiguate(all, Find(all, ref), ref); got != want {
			t.Errorf("%s: %s, want %s", ref, got, want)
		}
	}
}
