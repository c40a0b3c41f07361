// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/term"

	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	previewInterval = 30 * time.Millisecond // between frames on a terminal, at least
	logInterval     = 5 * time.Second       // between routine status lines elsewhere
	inputLabel      = "prompt> "
)

// display shows a preview and a status line. On a terminal it redraws them above the cursor's line, so
// that the user can type meanwhile. Elsewhere it prints only lines. It is safe for concurrent use.
type display struct {
	w        io.Writer
	terminal *os.File // w, or nil if that is no terminal
	label    string   // before the cursor; empty if the user cannot type

	mu      sync.Mutex
	preview []string
	status  string
	height  int // lines drawn above the cursor
	shown   time.Time
}

func newDisplay(w io.Writer, canType bool) *display {
	d := &display{w: output.Unfiltered(w)}
	if output.IsTerminal(w) && os.Getenv("TERM") != "dumb" {
		d.terminal, _ = d.w.(*os.File)
		if canType {
			d.label = inputLabel
		}
	}
	return d
}

func (d *display) size() (columns, rows int) {
	columns, rows, err := term.GetSize(int(d.terminal.Fd()))
	if err != nil || columns < 8 || rows < 8 {
		return 80, 24
	}
	return columns, rows
}

// printLine prints a line that stays.
func (d *display) printLine(text string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.erase()
	fmt.Fprintln(d.w, output.Clean(text))
	d.draw()
}

func (d *display) showStatus(text string, isImportant bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.status = output.Clean(text)
	if d.terminal == nil && (isImportant || time.Since(d.shown) >= logInterval) {
		d.shown = time.Now()
		fmt.Fprintln(d.w, d.status)
	}
	d.draw()
}

func (d *display) showFrame(f *pb.StreamFrame) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.terminal != nil && time.Since(d.shown) >= previewInterval {
		columns, rows := d.size()
		d.preview, d.shown = renderPreview(f, columns-1, rows-6), time.Now()
		d.draw()
	}
}

// eraseInput removes the line that the user has just entered.
func (d *display) eraseInput() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.label != "" {
		fmt.Fprint(d.w, "\x1b[F\x1b[J", d.label)
	}
}

func (d *display) close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.height > 0 {
		fmt.Fprint(d.w, "\x1b8") // Ctrl-C discards pending output, which can leave the cursor inside the preview
	}
	d.erase()
}

// erase removes the preview, the status and the input line. The caller holds mu.
func (d *display) erase() {
	if d.height > 0 {
		fmt.Fprintf(d.w, "\x1b[%dF\x1b[J", d.height)
		d.height = 0
	}
}

// draw saves the cursor, overwrites the lines above it, and restores it. The caller holds mu.
func (d *display) draw() {
	if d.terminal == nil {
		return
	}
	columns, _ := d.size()
	lines := append(slices.Clip(d.preview), fmt.Sprintf("%.*s", columns-1, d.status))
	if len(lines) != d.height {
		d.erase()
		d.height = len(lines)
		fmt.Fprint(d.w, strings.Repeat("\n", d.height), d.label)
	}
	fmt.Fprintf(d.w, "\x1b7\x1b[%dF%s\x1b[K\x1b8", d.height, strings.Join(lines, "\x1b[K\n"))
}

// renderPreview scales a frame down to fit. Each character shows two pixels, one above the other.
func renderPreview(f *pb.StreamFrame, columns, rows int) (lines []string) {
	width, height := int(f.Width), int(f.Height)
	step := 1 + max((width-1)/columns, (height-1)/(2*rows))
	for y := 0; y+step < height; y += 2 * step {
		var line strings.Builder
		for x := 0; x < width; x += step {
			a, b := f.Rgb[3*(y*width+x):], f.Rgb[3*((y+step)*width+x):]
			fmt.Fprintf(&line, "\x1b[38;2;%d;%d;%d;48;2;%d;%d;%dm▀", a[0], a[1], a[2], b[0], b[1], b[2])
		}
		lines = append(lines, line.String()+"\x1b[0m")
	}
	return lines
}
