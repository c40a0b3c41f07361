// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

func TestConfirmationCoversOnlyThePrintedList(t *testing.T) {
	listed := recipe.Recipe{Version: "0.50.0"}
	extended := recipe.Recipe{Version: "0.50.0", Packs: []recipe.Pack{{Source: "added", Revision: "1.0.0"}}}
	var installed []string
	install := func(r recipe.Recipe) error {
		installed = append(installed, r.ID())
		return nil
	}
	var out strings.Builder
	if err := installIfConfirmed(&out, listed, "", install); err != nil || installed != nil {
		t.Fatalf("without a confirmation: installed %q, %v", installed, err)
	}
	_, id, _ := strings.Cut(strings.TrimSpace(out.String()), "--confirm ")
	if err := installIfConfirmed(&out, extended, id, install); err == nil || installed != nil {
		t.Fatalf("after the client has added a pack: installed %q, %v", installed, err)
	}
	if err := installIfConfirmed(&out, listed, id, install); err != nil || len(installed) != 1 {
		t.Errorf("with the printed ID: installed %q, %v", installed, err)
	}
}
