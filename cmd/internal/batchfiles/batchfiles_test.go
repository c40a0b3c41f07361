// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

func TestParseFile(t *testing.T) {
	const want = `["a café, red" "a \"big\" dog"]`
	utf16, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String("a café, red\r\na \"big\" dog\r\n")
	for _, c := range []struct{ name, content, want string }{
		{"plain.txt", "a café, red\na \"big\" dog", want},
		{"notepad.txt", "\ufeffa café, red\r\n\r\na \"big\" dog\r\n\r\n \r\n", want},
		{"powershell.txt", utf16, want},
		{"ansi.txt", "a caf\xe9, red\r\na \"big\" dog\r\n", "line 1: the file is in a legacy code page"},
		{"short-cyrillic.csv", "text\r\n\xea\xee\xf2\r\n", `line 2: the file is in a legacy code page, not in UTF-8 (byte 0xEA); save it as UTF-8 ("CSV UTF-8" in Excel)`},
		{"chinese.txt", "a cat\n\xb9\xb7, 4k\n", "line 2: the file is in a legacy code page"},
		{"excel.txt", "\"a café, red\"\t\r\n\"a \"\"big\"\" dog\"\t\r\n\t\r\n", want},
		{"excel.csv", "\"a café, red\",,\r\n\"a \"\"big\"\" dog\",,\r\n,,\r\n", want},
		{"semicolons.csv", "id;Text\r\n1;a café, red\r\n2;\"a \"\"big\"\" dog\"\r\n", want},
		{"hint.csv", "sep=;\r\ntext\r\na café, red\r\n\"a \"\"big\"\" dog\"\r\n", want},
		{"quotes.txt", "\"OPEN\" sign\n\"two\nlines\"\n", `["\"OPEN\" sign" "two\nlines"]`},
		{"words.csv", "cat\ntext\n", `["cat" "text"] the table has no heading "text"`},
		{"columns.csv", "cat,1\ndog,2\n", `line 1 has 2 cells; give the column to use the heading "text"`},
		{"cyrillic.txt", "\xea\xee\xf8\xea\xe0\n", "save it as UTF-8"},
		{"book.xlsx", "PK\x03\x04", "save it as CSV"},
		{"empty.txt", "\r\n", "no values"},
	} {
		values, warning, err := ParseFile(c.name, []byte(c.content), "text")
		var texts []string
		for _, v := range values {
			texts = append(texts, v.Text)
		}
		got := fmt.Sprintf("%q %s", texts, warning)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%s: %s, want %s", c.name, got, c.want)
		}
	}
}

func TestEncodeKeepsTheInputsType(t *testing.T) {
	for _, c := range []struct{ lines, current, want string }{
		{"007\n18446744073709551615\n-.5\n+1E3\n0", "1", "[7 18446744073709551615 -0.5 1E3 0]"},
		{"3,5\n4", "1.0", "[3.5 4]"},
		{"1\nmany", "1", `line 2: "many" is not a number`},
		{"TRUE\nfalse", "false", "[true false]"},
		{"007", `"text"`, `["007"]`},
	} {
		encoded, err := Encode(parseLines(c.lines), json.RawMessage(c.current))
		if got := fmt.Sprintf("%s %v", encoded, err); !strings.Contains(got, c.want) {
			t.Errorf("%q: %s, want %s", c.lines, got, c.want)
		}
	}
}

func TestTextStaysTextInASpreadsheet(t *testing.T) {
	for _, text := range []string{"=1+1", "+x", "-blurry", "@SUM(A1)", " =1", "\tx", "007", "1/2", "16:9", "1e5", "TRUE", "March 3", "'s"} {
		if got := textCell(text); got != "'"+text {
			t.Errorf("%q is written as %q", text, got)
		}
	}
	for value, want := range map[string]string{`"2 cats"`: "2 cats", "-1.5": "-1.5", "18446744073709551615": "'18446744073709551615"} {
		if got := valueCell(json.RawMessage(value)); got != want {
			t.Errorf("%s is written as %s, want %s", value, got, want)
		}
	}
}

func TestFolder(t *testing.T) {
	dir := t.TempDir()
	f, err := OpenFolder(dir, "first", 500)
	if err != nil {
		t.Fatal(err)
	}
	r := batch.Result{Index: 6, Output: batch.Output{Files: []batch.File{{Name: "../../x.PNG"}, {Name: `C:\run.exe`}, {Name: "a.png/.."}}}}
	if got := fmt.Sprintln(f.FileName(r, 0), f.FileName(r, 1), f.FileName(r, 2)); got != "0007.png 0007-2.bin 0007-3.bin\n" {
		t.Errorf("file names: %s", got)
	}
	if err := f.Write("0007.png", func(w io.Writer) error { io.WriteString(w, "half"); return io.ErrUnexpectedEOF }); !errors.Is(err, io.ErrUnexpectedEOF) || f.Has("0007.png") {
		t.Errorf("an interrupted download left a file: %v", err)
	}
	rows := make([]Row, promptsPerPage+1)
	for i := range rows {
		rows[i].Result = batch.Result{Index: i, Outcome: batch.Done, Parameters: []batch.Parameter{{Name: "6.text", Value: []byte(`"=<script>"`)}}}
	}
	rows[0].Saved, rows[1].Outcome, rows[1].Error = []string{"0001.mp4"}, batch.Failed, "<out of memory>"
	if err := f.WriteReport(Report{Rows: rows}); err != nil {
		t.Fatal(err)
	}
	for name, wanted := range map[string][]string{
		SheetName:      {`<video src="0001.mp4"`, "&lt;out of memory&gt;", "=&lt;script&gt;", `href="index-2.html"`},
		"index-2.html": {"<b>201</b>"},
		TableName:      {"\ufeffnumber,outcome,files,6.text,seconds,text,error\r\n1,done,0001.mp4,'=<script>,,,\r\n"},
	} {
		content, _ := os.ReadFile(filepath.Join(dir, name))
		for _, want := range wanted {
			if !strings.Contains(string(content), want) {
				t.Errorf("%s lacks %q", name, want)
			}
		}
	}
	if _, err := OpenFolder(dir, "second", 500); err == nil || !strings.Contains(err.Error(), "choose another folder") {
		t.Errorf("the folder of another batch: %v", err)
	}
}

func TestTableWarnsOfDoubtfulRows(t *testing.T) {
	for content, want := range map[string]string{
		"note,cfg\r\na,1\r\nb,2\r\n":      "[{1 2} {2 3}] ",
		"note,cfg\na,1\nb,\nc\nd,2\n":     `[{1 2} {2 5}] rows with an empty cell below "cfg" are skipped, such as line 3`,
		"sep=;\nnote;cfg\na;1\nTotal;1\n": "[{1 3} {1 4}] line 4 looks like a total and is used as a value",
	} {
		values, warning, err := ParseFile("t.csv", []byte(content), "cfg")
		if got := fmt.Sprint(values, " ", warning); err != nil || got != want {
			t.Errorf("%q: %s, want %s: %v", content, got, want, err)
		}
	}
}
