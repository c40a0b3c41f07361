// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"bufio"
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"path"
	"slices"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

// promptsPerPage bounds the number of images that a browser holds for one page of the contact sheet.
const promptsPerPage = 200

//go:embed sheet.html
var sheetTemplate string

type sheetPage struct {
	Batch  batch.Status
	Links  []sheetLink // empty for a single page
	Groups []sheetGroup
}

type sheetLink struct {
	Name, Text string
	IsCurrent  bool
}

// sheetGroup has consecutive prompts that differ only in their last parameter.
type sheetGroup struct {
	Shared []sheetValue
	Cards  []sheetCard
}

type sheetValue struct{ Label, Text string }

type sheetCard struct {
	Row
	Number int
	Last   *sheetValue // nil if nothing is varied
	Media  []sheetMedia
}

type sheetMedia struct{ Name, Element string }

func pageCount(r Report) int { return max(1, (len(r.Rows)+promptsPerPage-1)/promptsPerPage) }

func pageName(page int) string {
	if page == 0 {
		return SheetName
	}
	return fmt.Sprintf("index-%d.html", page+1)
}

// writeSheet writes one page of the contact sheet. The page refers to the downloaded files, so no image is
// decoded here.
func writeSheet(w io.Writer, r Report, page int) error {
	t, err := template.New("sheet").Parse(sheetTemplate)
	if err != nil {
		return err
	}
	data := sheetPage{Batch: r.Batch, Groups: groupRows(r, r.Rows[page*promptsPerPage:min((page+1)*promptsPerPage, len(r.Rows))])}
	for i := 0; i < pageCount(r) && pageCount(r) > 1; i++ {
		text := fmt.Sprintf("%d–%d", i*promptsPerPage+1, min((i+1)*promptsPerPage, len(r.Rows)))
		data.Links = append(data.Links, sheetLink{pageName(i), text, i == page})
	}
	buffered := bufio.NewWriter(w)
	if err := t.Execute(buffered, data); err != nil {
		return err
	}
	return buffered.Flush()
}

func groupRows(r Report, rows []Row) []sheetGroup {
	var groups []sheetGroup
	for _, row := range rows {
		card := sheetCard{Row: row, Number: row.Index + 1}
		for _, name := range row.Saved {
			card.Media = append(card.Media, sheetMedia{name, mediaKinds[path.Ext(name)]})
		}
		var shared []sheetValue
		for _, p := range row.Parameters {
			shared = append(shared, sheetValue{r.label(p.Name), valueText(p.Value)})
		}
		if n := len(shared); n > 0 {
			card.Last, shared = &shared[n-1], shared[:n-1]
		}
		if len(groups) == 0 || !slices.Equal(groups[len(groups)-1].Shared, shared) {
			groups = append(groups, sheetGroup{Shared: shared})
		}
		last := &groups[len(groups)-1]
		last.Cards = append(last.Cards, card)
	}
	return groups
}
