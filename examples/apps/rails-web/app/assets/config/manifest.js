//= link site.css
