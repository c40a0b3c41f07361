// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"fmt"
	"image"
	"io"
	"os"
	"runtime"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
)

const (
	textWidth   = 80 // columns
	indent      = "   "
	previewSide = 16 // pixels of a preview, in 16 columns and 8 rows
)

// console prints the demo's numbered steps. On a terminal it also shows a status line, which the
// next line replaces. The field out keeps the first write error.
type console struct {
	out         cmdutil.Printer
	status      io.Writer // nil: no status line
	statusWidth int       // columns that the status line occupies now
	hasColour   bool
	steps       int
}

// newConsole returns a console on env's streams. With details, other code prints too, so there is
// no status line.
func newConsole(env *cmdutil.Env, details bool) *console {
	c := &console{out: cmdutil.Printer{W: output.Unfiltered(env.Stdout)}}
	if !output.IsTerminal(env.Stdout) || os.Getenv("TERM") == "dumb" {
		return c
	}
	if output.IsTerminal(env.Stderr) && !details {
		c.status = output.Unfiltered(env.Stderr)
	}
	// Windows Terminal sets WT_SESSION. The older console prints escape sequences literally.
	c.hasColour = os.Getenv("NO_COLOR") == "" && (runtime.GOOS != "windows" || os.Getenv("WT_SESSION") != "")
	return c
}

func (c *console) showStatus(format string, args ...any) {
	if c.status != nil {
		text := indent + output.Clean(fmt.Sprintf(format, args...)) + " ..."
		c.statusWidth = max(c.statusWidth, len(text))
		fmt.Fprintf(c.status, "\r%-*s", c.statusWidth, text)
	}
}

func (c *console) clearStatus() {
	if c.statusWidth > 0 {
		fmt.Fprintf(c.status, "\r%*s\r", c.statusWidth, "")
		c.statusWidth = 0
	}
}

// printRaw prints a line that may contain escape sequences.
func (c *console) printRaw(line string) {
	c.clearStatus()
	if c.out.Err == nil {
		_, c.out.Err = fmt.Fprintln(c.out.W, line)
	}
}

// printLine prints one line, however long it is.
func (c *console) printLine(format string, args ...any) {
	c.printRaw(output.Clean(fmt.Sprintf(format, args...)))
}

// printHeading prints wrapped text, in bold if the terminal has colour.
func (c *console) printHeading(text string) {
	for _, line := range output.Wrap(output.CleanLines(text), textWidth) {
		if c.hasColour {
			line = "\x1b[1m" + line + "\x1b[0m"
		}
		c.printRaw(line)
	}
}

// beginStep prints the heading of the next numbered step.
func (c *console) beginStep(format string, args ...any) {
	c.steps++
	c.printHeading(fmt.Sprintf("%d. ", c.steps) + fmt.Sprintf(format, args...))
}

// printResult prints wrapped, indented text below a step's heading.
func (c *console) printResult(format string, args ...any) {
	for _, line := range output.Wrap(fmt.Sprintf(format, args...), textWidth-len(indent)) {
		c.printLine("%s%s", indent, line)
	}
}

// printPreviews draws images side by side, each with its caption, if the terminal has colour.
func (c *console) printPreviews(images []*image.NRGBA, captions ...string) {
	for row := 0; c.hasColour && row < previewSide/2; row++ {
		var line strings.Builder
		for i, img := range images {
			caption := ""
			if row == previewSide/4 {
				caption = captions[i]
			}
			fmt.Fprintf(&line, "%s %-18s", renderRow(img, row), caption)
		}
		c.printRaw(indent + strings.TrimRight(line.String(), " "))
	}
}

// renderRow returns one text row of an image's preview. Each character shows two pixels, one above the other.
func renderRow(img *image.NRGBA, row int) string {
	var line strings.Builder
	for x := range previewSide {
		fmt.Fprintf(&line, "\x1b[38;5;%d;48;5;%dm▀", previewColour(img, x, 2*row), previewColour(img, x, 2*row+1))
	}
	return line.String() + "\x1b[0m"
}

// previewColour returns the colour of a preview's pixel in the 6×6×6 cube of the 256-colour palette,
// which more terminals support than 24-bit colour. The cube's levels are 0, 95, 135, 175, 215 and 255.
func previewColour(img *image.NRGBA, x, y int) int {
	c := img.NRGBAAt(x*img.Rect.Dx()/previewSide, y*img.Rect.Dy()/previewSide)
	level := func(v uint8) int {
		if v < 48 {
			return 0
		}
		return max(1, (int(v)-35)/40)
	}
	return 16 + 36*level(c.R) + 6*level(c.G) + level(c.B)
}
