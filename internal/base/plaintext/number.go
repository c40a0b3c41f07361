// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import (
	"fmt"
	"regexp"
	"strings"

	"golang.org/x/text/width"
)

var (
	grouped       = regexp.MustCompile(`^[+-]?[0-9]{1,3}(,[0-9]{3})+\.[0-9]+$`) // 1,234.5
	groupedPoints = regexp.MustCompile(`^[+-]?[0-9]{1,3}(\.[0-9]{3})+,[0-9]+$`) // 1.234,5
	decimalComma  = regexp.MustCompile(`^[+-]?[0-9]*,[0-9]+([eE][+-]?[0-9]+)?$`)
	thousand      = regexp.MustCompile(`^[+-]?[1-9][0-9]{0,2}[,.][0-9]{3}$`)
)

// Number is a number that a person typed as strconv reads it: full-width digits
// become plain ones, a decimal comma a point. "1,234" may stand for two numbers and
// is an error. Where commas says that the file it comes from has decimal commas, that
// is 1.234, and "1.234" the error. What is no number comes back as it is.
func Number(text string, commas bool) (string, error) {
	text = strings.TrimSpace(width.Narrow.String(text))
	switch {
	case grouped.MatchString(text):
		return strings.ReplaceAll(text, ",", ""), nil
	case groupedPoints.MatchString(text):
		return strings.Replace(strings.ReplaceAll(text, ".", ""), ",", ".", 1), nil
	case thousand.MatchString(text) && strings.Contains(text, ",") != commas:
		whole, part, _ := strings.Cut(strings.Replace(text, ",", ".", 1), ".")
		return "", fmt.Errorf("%q may be %s%s or %s.%s; write %s%s or %s.%s0", text, whole, part, whole, part, whole, part, whole, part)
	case decimalComma.MatchString(text):
		return strings.Replace(text, ",", ".", 1), nil
	}
	return text, nil
}

// HasDecimalComma says whether a comma in text can only be a decimal one.
func HasDecimalComma(text string) bool {
	text = strings.TrimSpace(width.Narrow.String(text))
	return groupedPoints.MatchString(text) || decimalComma.MatchString(text) && !thousand.MatchString(text)
}
