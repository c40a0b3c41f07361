// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"unicode/utf16"

	"github.com/google/go-cmp/cmp"
)

func TestParse(t *testing.T) {
	got, _, err := Read("mine", strings.NewReader("\ufeff# a card, 2 forward passes per iteration\r\noffload_gb,\"slow, far\", fast\r\n0,1,2\r\n\r\n1,,2.5\r\n# between\r\n2,3,3\r\n4,5e0,\r\n"))
	if err != nil {
		t.Fatal(err)
	}
	want := &Table{"mine", 2, []Column{
		{"slow, far", []Sample{{0, 1}, {2, 3}, {4, 5}}},
		{"fast", []Sample{{0, 2}, {1, 2.5}, {2, 3}}},
	}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestParseForms: one table as people, Excel and shells save it.
func TestParseForms(t *testing.T) {
	const clean = "# two forward passes per iteration\noffload_gb,slow,fast\n0,1.5,1.25\n1.5,2,1.5\n3,2.5,\n6,3.5,2\n"
	want, _, err := Read("t", strings.NewReader(clean))
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(Column{"fast", []Sample{{0, 1.25}, {1.5, 1.5}, {6, 2}}}, want.Columns[1]); diff != "" || want.Forwards != 2 {
		t.Fatalf("(-want +got):\n%s", diff)
	}
	swap := func(pairs ...string) string { return strings.NewReplacer(pairs...).Replace(clean) }
	wide := func(order binary.AppendByteOrder) string {
		var out []byte
		for _, u := range utf16.Encode([]rune("\ufeff" + clean)) {
			out = order.AppendUint16(out, u)
		}
		return string(out)
	}
	for name, text := range map[string]string{
		"UTF-16":                wide(binary.LittleEndian),
		"UTF-16, big endian":    wide(binary.BigEndian),
		"old Mac line ends":     swap("\n", "\r"),
		"legacy comment":        "# f\xfcr B\xfcro\n" + clean,
		"semicolons":            swap(",", ";"),
		"tabs":                  swap(",", "\t"),
		"decimal commas":        swap(",", ";", ".", ","),
		"decimal commas, tabs":  swap(",", "\t", ".", ","),
		"quoted":                swap("1.25", `"1,25"`),
		"sep":                   "sep=;\r\n" + swap(",", ";"),
		"Markdown":              "| offload_gb | slow | fast |\n|---|--:|:-:|\n| 0 | 1.5 | 1.25 |\n| 1.5 | 2 | 1.5 |\n| 3 | 2.5 | |\n| 6 | 3.5 | 2 |\n\ntwo forward passes per iteration",
		"code fence":            "```csv\n" + clean + "```\n",
		"name in words":         swap("offload_gb", "Offload (GB)"),
		"other unit":            swap("offload_gb", "offload_mb", "\n1.5,", "\n1500,", "\n3,", "\n3000,", "\n6,", "\n6000,"),
		"milliseconds":          swap("slow", "slow (ms)", "0,1.5", "0,1500", "1.5,2,", "1.5,2000,", "3,2.5", "3,2500", "6,3.5", "6,3500"),
		"iterations a second":   swap("slow", "slow [it/s]", "0,1.5", "0,0.6666666666666666", "1.5,2,", "1.5,0.5,", "3,2.5", "3,0.4", "6,3.5", "6,0.2857142857142857"),
		"order of columns":      "# two forward passes per iteration\nslow,offload_gb,fast\n1.5,0,1.25\n2,1.5,1.5\n2.5,3,\n3.5,6,2\n",
		"remarks":               swap("fast\n", "fast,remarks\n", "1.25\n", "1.25,first\n", "1.5\n", "1.5,ok\n", "2.5,\n", "2.5,,hot\n", "3.5,2\n", "3.5,2,\n"),
		"trailing separators":   swap("fast\n", "fast,\n", "1.25\n", "1.25,\n", "1.5\n", "1.5,\n", "2.5,\n", "2.5,,\n", "3.5,2\n", "3.5,2,\n"),
		"separator rows":        clean + ",,\n , , \n",
		"titles":                "Offloading, by hand\n,,\nIt took \"an hour\n" + clean,
		"quoted comment":        swap("# two", "\"# a, two", "iteration", "iteration\""),
		"units below":           swap("fast\n", "fast\n(GB),s/it,sec\n"),
		"units in cells":        swap("\n1.5,", "\n1500 MB,", "1.25", "1250ms", "3.5", "3.5 s/it"),
		"full-width digits":     swap("1.25", "１.２５"),
		"not measured":          swap("2.5,", "2.5,OOM"),
		"a program's NaN":       swap("2.5,", "2.5,NaN"),
		"deviations":            swap("1.25", "1.25 ± 0.01", "3.5", "3500 +/- 20 ms"),
		"another order":         "# two forward passes per iteration\noffload_gb,slow,fast\n6,3.5,2\n0,1.5,1.25\n3,2.5,\n1.5,2,1.5\n",
		"numbered rows":         swap("offload_gb", ",offload_gb", "\n0,", "\n0,0,", "\n1.5,", "\n1,1.5,", "\n3,", "\n2,3,", "\n6,", "\n3,6,"),
		"columns of no link":    swap("fast\n", "fast,Steps,VRAM peak (GB)\n", "1.25\n", "1.25,20,12\n", "1.5\n", "1.5,20,11\n", "2.5,\n", "2.5,,20,9\n", "3.5,2\n", "3.5,2,20,6\n"),
		"what else is measured": swap("fast\n", "fast,GPU temp (°C),slowdown %,VRAM used\n", "1.25\n", "1.25,60,0,12\n", "1.5\n", "1.5,61,9,11\n", "2.5,\n", "2.5,,62,9,9\n", "3.5,2\n", "3.5,2,63,9,6\n"),
		"a terminal's":          "two forward passes per iteration\nVRAM offload GB   slow  fast\n0                 1.5   1.25\n1.5               2     1.5\n3                 2.5   -\n6                 3.5   2\n",
		"single spaces":         swap(",", " ", "2.5,", "2.5 -"),
		"drawn":                 "┌─┬─┬─┐\n│virtual_vram_gb│slow│fast│\n├─┼─┼─┤\n│0│1.5│1.25│\n│1.5│2│1.5│\n│3│2.5││\n│6│3.5│2│\n└─┴─┴─┘\ntwo forward passes per iteration",
	} {
		got, _, err := Read("t", strings.NewReader(text))
		if err != nil {
			t.Errorf("%s: %v\n%s", name, err, text)
		} else if diff := cmp.Diff(want, got, nearly); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
	_, leftOut, err := Read("t", strings.NewReader("remarks,offload_gb,a\nx,0,1\ny,1,2\nz,2,3\n"))
	if err != nil || !slices.Equal(leftOut, []string{"remarks"}) {
		t.Errorf("left out: %q, %v", leftOut, err)
	}
}

func TestParseRefuses(t *testing.T) {
	const head, rows = "offload_gb,a,b\n", "0,1,1\n1,2,2\n2,3,3\n"
	many := head
	for i := range maxRows + 1 {
		many += fmt.Sprintf("%d,1,1\n", i)
	}
	for _, tc := range []struct{ name, text, want string }{
		{"empty", "", "1:1: the file is empty"},
		{"comments alone", "# a\n", "1:1: the file is empty"},
		{"other file", "PK\x03\x04", `1:1: this is a spreadsheet (.xlsx, .ods) or an archive, not a text file; save the table as CSV`},
		{"old Excel", "\xd0\xcf\x11\xe0\xa1", "1:1: this is an Excel file (.xls)"},
		{"other file", "GIF89a\x00\x00\x08\x00 \n", "1:7: a zero byte: this is not a text file"},
		{"legacy code page", "# f\xfcr\noffload_gb,b\xfcro,b\n" + rows, "1:4: the file is in a legacy code page, not in UTF-8 (byte 0xFC)"},
		{"no links", "offload_gb\n0\n", `1:1: the first column is "offload_gb"; want "offload_gb", and a column for each link`},
		{"many links", "offload_gb" + strings.Repeat(",a", 2*maxColumns+1), "201 links"},
		{"no name", "offload_gb,a, \n" + rows, "1:15: this column has no name"},
		{"long name", "offload_gb," + strings.Repeat("a", maxNameBytes+1) + "\n", "1:12: the name"},
		{"control", "offload_gb,a\x1b[31m\n", "1:12: the name"},
		{"same name", "# c\noffload_gb,a,a\n" + rows, `2:14: two columns are named "a"`},
		{"offload as a name", "offload_gb,offload_gb\n" + rows, `1:12: two columns are named "offload_gb"`},
		{"no number", head + "0,1,1\n1,2,fast\n2,3,3\n", `3:5: "fast" is not a number`},
		{"ambiguous comma", head + "0,\"1,500\",1\n1,2,2\n2,3,3\n", `2:3: "1,500" may be 1500 or 1.500; write 1500 or 1.5000`},
		{"ambiguous point", "offload_gb;a\n0;1,5\n1;1.500\n2;3\n", `3:3: "1.500" may be 1500 or 1.500`},
		{"bare decimal commas", "offload_gb,a\n0,1,5\n1,2,5\n2,3,5\n", "2:5: 3 cells; the header has 2 (write decimals with a point"},
		{"text in a link", head + "0,1,1\n1,2,soon\n2,3,3\n", `3:5: "soon" is not a number`},
		{"spreadsheet's error", head + "#DIV/0!,1,1\n1,2,2\n2,3,3\n3,4,4\n", `2:1: "#DIV/0!" is not a number`},
		{"remarks alone", "offload_gb,a\n0,x\n1,y\n2,z\n", "0 links"},
		{"NaN", head + "0,NaN,1\n1,2,2\n2,3,3\n", `2:3: "a" has no time at offload 0`},
		{"infinite", head + "0,1,1\n1,Inf,2\n2,3,3\n", "3:3: Inf is out of range"},
		{"1e300", head + "0,1,1\n1,1e300,2\n2,3,3\n", "3:3: 1e300 is out of range"},
		{"1e999", head + "0,1,1\n1,1e999,2\n2,3,3\n", "3:3: 1e999 is out of range"},
		{"negative", head + "0,1,1\n1,2,-2\n2,3,3\n", "3:5: -2 is negative"},
		{"zero time", head + "0,1,1\n1,2,0\n2,3,3\n", "3:5: 0 is out of range"},
		{"negative offload", head + "0,1,1\n-1,2,2\n2,3,3\n", "3:1: -1 is negative"},
		{"no zero", head + "1,1,1\n2,2,2\n3,3,3\n", "2:1: the smallest offload is 1 GB; want 0"},
		{"no time at zero", head + "0,1,\n1,2,2\n2,3,3\n3,4,4\n", `2:5: "b" has no time at offload 0`},
		{"twice", head + "0,1,1\n1,2,2\n1,3,3\n", "4:1: offload 1 beside 1: want each offload once"},
		{"hardly ascending", head + "0,1,1\n1e-320,2,2\n1,3,3\n", "3:1: offload 1e-320 beside 0"},
		{"empty offload", head + "0,1,1\n,2,2\n1,3,3\n", `3:1: "" is not a number`},
		{"two rows", head + "0,1,1\n1,2,2\n", "3:1: 2 rows; want 3 at least"},
		{"two values", head + "0,1,1\n1,2,\n2,3,3\n", `1:14: "b" has 2 values`},
		{"cell missing", head + "0,1,1\n1,2\n2,3,3\n", "3:3: 2 cells; the header has 3"},
		{"cell more", head + "0,1,1\n1,2,2,2\n2,3,3\n", "3:7: 4 cells; the header has 3"},
		{"bare quote", head + "0,1,1\n1,2\",2\n2,3,3\n", `3:4: bare "`},
		{"open quote", head + "0,1,1\n1,\"2,2\n", `extraneous or missing " in quoted-field`},
		{"many rows", many, "more than 1000 rows"},
		{"large", strings.Repeat("#", maxFileBytes+1), "more than 1048576 bytes"},
		{"no forwards", "# 0 forward passes per iteration\n" + head + rows, "1:3: 0 forward passes"},
		{"many forwards", "#\n# 999999999 forward passes per iteration\n" + head + rows, "2:3: 999999999 forward passes"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, _, err := Read("t", strings.NewReader(tc.text))
			if _, ok := errors.AsType[*SyntaxError](err); !ok || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("want %q, got %v", tc.want, err)
			}
		})
	}
	if _, _, err := Read("t", iotest.ErrReader(errors.New("disk"))); err == nil || err.Error() != "disk" {
		t.Errorf("a failing read: %v", err)
	}
}

// FuzzParse: what parses can be validated, and its report is of finite numbers.
func FuzzParse(f *testing.F) {
	f.Add("offload_gb,a\n0,1\n1,2\n2,3\n")
	f.Fuzz(func(t *testing.T, text string) {
		table, _, err := Read("t", strings.NewReader(text))
		if err != nil {
			if _, ok := errors.AsType[*SyntaxError](err); !ok {
				t.Errorf("%T: %v", err, err)
			}
			return
		}
		r, err := Validate(table, table)
		if err != nil {
			t.Fatalf("%q parses and cannot be validated: %v", text, err)
		}
		for _, v := range []float64{r.Mean, r.Worst, r.Baselines.NoSlowdown.Worst, r.Baselines.OtherTable.Worst, r.Overlap.MeanSaving} {
			if math.IsNaN(v) || math.IsInf(v, 0) {
				t.Errorf("%q gives %v", text, v)
			}
		}
	})
}
