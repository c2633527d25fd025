'use strict'

const BROWSER_GLOBALS = `AbortController AbortSignal FormData TextDecoder TextEncoder URLSearchParams addEventListener
  atob btoa clearTimeout document fetch getComputedStyle location scrollTo sessionStorage setTimeout`.split(/\s+/)

module.exports = [
  require('@eslint/js').configs.recommended,
  { languageOptions: { sourceType: 'commonjs' } },
  {
    files: ['**/console/*.js'],
    languageOptions: {
      sourceType: 'module',
      globals: Object.fromEntries(BROWSER_GLOBALS.map((name) => [name, 'readonly'])),
    },
  },
]
