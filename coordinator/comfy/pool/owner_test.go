// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestMenusOmitTheFarmsCopies(t *testing.T) {
	const folders = `{"input":{"required":{"folder":["COMBO",{"options":["distorch-inputs","distorch-inputs/0123456789abcdef","distorch-values"]}]}}}`
	p := started(t, Config{}, scripted(t, comfyworker.Config{
		Files:   map[string][]string{"LoadImage.image": {"distorch-inputs-0123456789abcdef-face.png", "own.png"}},
		Classes: map[string]json.RawMessage{"LoadFolder": json.RawMessage(folders)},
	}))
	classes, _ := p.ObjectInfo()
	for class, want := range map[string]string{"LoadImage": `[["own.png"],`, "LoadFolder": `"options":[]`} {
		if !strings.Contains(string(classes[class]), want) {
			t.Errorf("%s lacks %s: %s", class, want, classes[class])
		}
	}
}

func TestFolderAndMaskExcludeAnotherOwnersFile(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	upload := func(name, owner string, original *file) file {
		f, err := p.Upload(t.Context(), &comfy.Upload{
			FileRef: file{Type: kindInput, Subfolder: "frames", Name: name}, Owner: owner, Original: original, Content: strings.NewReader(name),
		})
		if err != nil {
			t.Fatal(err)
		}
		return f
	}
	private := upload("private.png", "ada", nil)
	upload("shared.png", "", nil)
	if mask := upload("bob.png", "bob", &private); p.HasFile(mask) {
		t.Error("a mask has copied another owner's image")
	}
	for _, owner := range []string{"ada", ""} { // ComfyUI's port may download all files
		if mask, err := p.Stat(t.Context(), upload("mask"+owner+".png", owner, &private)); err != nil || mask.Owner != owner {
			t.Errorf("the mask of %q: %+v, %v", owner, mask, err)
		}
	}
	for owner, want := range map[string]string{"ada": "mask.png maskada.png private.png shared.png ", "bob": "mask.png shared.png "} {
		bindings, err := p.Bind(t.Context(), &comfy.Prompt{Owner: owner, Graph: []byte(`{"1":{"class_type":"LoadFolder","inputs":{"directory":"frames"}}}`)})
		if err != nil || len(bindings) != 1 {
			t.Fatal(bindings, err)
		}
		var got strings.Builder
		for _, f := range bindings[0].Files {
			got.WriteString(f.File.Name + " ")
		}
		if got.String() != want {
			t.Errorf("the folder of %s has %s, want %s", owner, &got, want)
		}
	}
}

func TestBoundMemberDoesNotCoverTheOthers(t *testing.T) {
	p := started(t, Config{})
	uploaded(t, p, file{Type: kindTemp, Name: "mine.png"}, false, "mine")
	for mask, want := range map[string]int{"": 0, "theirs.png [output]": 1} {
		graph := `{"1":{"class_type":"Load3D","inputs":{"image":{"image":"mine.png [temp]","mask":"` + mask + `"}}}}`
		bindings, err := p.Bind(t.Context(), &comfy.Prompt{Owner: "bob", Graph: []byte(graph)})
		if err != nil || len(bindings) != 1+want || bindings[0].Files[0].Digest == "" || want > 0 && bindings[1].Files[0].Digest != "" {
			t.Errorf("mask %q: %+v, %v", mask, bindings, err)
		}
	}
}
